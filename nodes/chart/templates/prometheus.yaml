{{- $name := include "aegis.name" . }}
{{- $labels := merge (dict) .Values.prometheus.labels (include "aegis.labels" . | fromYaml) }}
{{- if .Values.prometheus.podMonitor }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{ toJson $labels }}
spec:
  selector:
    matchLabels:
      {{- include "aegis.nodes" . | nindent 6 }}
  podMetricsEndpoints:
    # Every pod describes the whole cluster at /metrics, so the rules take the maximum.
    {{- range $path := list "/metrics" "/metrics/node" }}
    - port: metrics
      path: {{ $path }}
      relabelings: [{action: replace, sourceLabels: [__metrics_path__], targetLabel: metrics_path}]
      {{- if include "aegis.hasTls" $ }}
      scheme: https
      tlsConfig:
        serverName: {{ $name }}.{{ $.Release.Namespace }}.svc
        ca: {secret: {name: {{ include "aegis.tlsSecret" $ | quote }}, key: ca.crt}}
      {{- end }}
    {{- end }}
{{- end }}
{{- if .Values.prometheus.rules }}
{{- $pods := printf "{namespace=%q, pod=~\"%s-[0-9]+\"}" .Release.Namespace $name }}
{{- $deaths := replace "}" ", reason=\"memory\"}" $pods }}
{{- $alerts := list
  (list "Unreachable" "critical" "5m" (printf "absent(kafka_brokers%s)" $pods) "No node reports on the cluster.")
  (list "NodeDown" "warning" "5m" (printf "max(kafka_brokers%s) < %d" $pods (int .Values.replicas)) "A node does not answer.")
  (list "PartitionsOffline" "critical" "1m" (printf "max(aegis_offline_partitions%s) > 0" $pods) "Partitions have no leader.")
  (list "UnderReplicated" "warning" "15m" (printf "max(aegis_under_replicated_partitions%s) > 0" $pods) "Replicas are out of sync.")
  (list "ShardStuck" "critical" "1m" (printf "aegis_shard_stuck_seconds%s > 0" $pods) "A shard is stuck.")
  (list "DiskNearlyFull" "warning" "5m" (printf "aegis_node_disk_nearly_full%s > 0" $pods) "A node's volume is nearly full.")
  (list "KilledForMemory" "warning" "0m" (printf "delta(aegis_node_recent_deaths%s[1h]) > 0" $deaths) "A process was killed for lack of memory.")
  (list "ConsumerFailed" "critical" "3m" (printf "max by (kind, consumer) (max_over_time(aegis_consumer_state%s[1m])) > 0" (replace "}" ", state=\"failed\"}" $pods)) "A consumer has ended with an error.")
  (list "ConsumerStuck" "critical" "5m" (printf "max by (kind, consumer) (aegis_consumer_state%s) > 0" (replace "}" ", state=\"stuck\"}" $pods)) "A consumer makes no progress.")
  (list "ConsumerLagging" "warning" "10m" (printf "max by (kind, consumer) (aegis_consumer_lag_seconds%s) > 300" $pods) "A consumer is stopped, or far behind.")
  (list "TasksGivenUp" "warning" "1m" (printf "max by (kind, consumer) (aegis_queue_tasks%s) > 0" (replace "}" ", state=~\"parked|dead\"}" $pods)) "A queue has parked tasks or dead letters.")
}}
{{- if .Values.backup.enabled }}
{{- $age := printf "aegis_last_backup_age_seconds%s" $pods }}
{{- $hours := int .Values.backup.maxAgeHours }}
{{- $alerts = append $alerts (list "BackupOld" "warning" "10m" (printf "min(%s) > %d * 3600" $age $hours) "The last backup is too old.") }}
{{- $alerts = append $alerts (list "BackupMissing" "warning" (printf "%dh" $hours) (printf "absent(%s)" $age) "No backup has succeeded yet.") }}
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{ toJson $labels }}
spec:
  groups:
    - name: {{ $name }}
      rules:
        {{- range $alerts }}
        - alert: Aegis{{ index . 0 }}
          expr: {{ index . 3 | quote }}
          for: {{ index . 2 }}
          labels: {severity: {{ index . 1 }}, namespace: {{ quote $.Release.Namespace }}, aegis_cluster: {{ $name }}}
          annotations: {summary: {{ index . 4 | quote }}}
        {{- end }}
{{- end }}
