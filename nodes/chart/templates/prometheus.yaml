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
{{- $groups := (.Files.Get "alerts.yml" | fromYaml).groups }}
{{- $rules := dict }}
{{- range $groups }}{{ range .rules }}{{ $_ := set $rules .alert . }}{{ end }}{{ end }}

{{- /* The chart knows what should exist, so it also misses a cluster, a pod or a backup that never came. */}}
{{- $_ := set $rules.AegisUnreachable "expr" "absent(kafka_brokers)" }}
{{- $_ = set $rules.AegisUnreachable "for" "5m" }}
{{- $_ = set $rules.AegisNodeDown "expr" (printf "%s or max by (job) (kafka_brokers) < %d" $rules.AegisNodeDown.expr (int .Values.replicas)) }}
{{- if .Values.backup.enabled }}
{{- $hours := int .Values.backup.maxAgeHours }}
{{- $_ = set $rules.AegisBackupOld "expr" (replace "26 * 3600" (printf "%d * 3600" $hours) $rules.AegisBackupOld.expr) }}
{{- $missing := dict "alert" "AegisBackupMissing" "expr" "absent(aegis_last_backup_age_seconds)" "for" (printf "%dh" $hours) }}
{{- $_ = set $missing "labels" (dict "severity" "warning") }}
{{- $_ = set $missing "annotations" (dict "summary" (printf "No backup has succeeded yet. Look at the Jobs of the CronJob %s-backup." $name)) }}
{{- $groups = append $groups (dict "name" "aegis-backups" "rules" (list $missing)) }}
{{- end }}

{{- /* Each metric gets this selector, which then merges with one that it has. */}}
{{- $ofRelease := printf "${0}{namespace=%q, pod=~\"%s-[0-9]+\"}" .Release.Namespace $name }}
{{- range $groups }}
{{- range .rules }}
{{- $_ = set . "expr" (regexReplaceAll "\\b(aegis|kafka)_\\w+" .expr $ofRelease | replace "}{" ", ") }}
{{- $_ = merge .labels (dict "namespace" $.Release.Namespace "aegis_cluster" $name) }}
{{- end }}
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
    {{- toYaml $groups | nindent 4 }}
{{- end }}
