{{- $name := include "aegis.name" . }}
{{- $external := .Values.kafka.external }}
{{- $scheme := include "aegis.hasTls" . | empty | ternary "HTTP" "HTTPS" }}

{{- $fixed := dict "name" "$(POD_NAME)" "host" (printf "$(POD_NAME).%s" (include "aegis.domain" .)) }}
{{- $_ := merge $fixed (dict "peers" (include "aegis.peers" .) "base_port" 7100 "data" "/var/lib/aegis/data") }}
{{- $_ = set $fixed "secret_file" "/etc/aegis/secret/secret" }}
{{- $remote := .Values.remoteStorage | default dict }}
{{- with $remote.place }}{{ $_ = set $fixed "remote_storage" . }}{{ end }}
{{- range $key, $_ := .Values.settings }}
{{- if or (hasKey $fixed $key) (eq $key "secret") }}
{{- fail (printf "settings.%s cannot be changed: the chart sets it." $key) }}
{{- end }}
{{- end }}
{{- $settings := dict "bind" "0.0.0.0" "shards" "auto" "log_to_stderr" true "log_format" "json" "http_metrics" "0.0.0.0:9100" "rack" "$(POD_ZONE)" "leader_return" "60s" }}
{{- /* The scraper has no login, and the alerts need the metrics of topics and consumers. */}}
{{- if or .Values.prometheus.podMonitor .Values.prometheus.rules }}
{{- $_ = set $settings "without_login" "http_metrics" }}
{{- end }}
{{- if include "aegis.hasTls" . }}
{{- $_ = merge $settings (dict "tls__certificate" "/etc/aegis/tls/tls.crt" "tls__key" "/etc/aegis/tls/tls.key") }}
{{- end }}
{{- if .Values.kafka.enabled }}
{{- $_ = merge $settings (dict "kafka" "0.0.0.0:9092") }}
{{- end }}
{{- if .Values.dashboard.enabled }}
{{- $_ = merge $settings (dict "http" "0.0.0.0:8081" "http_ui" true "http_public_url" .Values.dashboard.publicUrl) }}
{{- end }}
{{- if get (.Values.settings | default dict) "insecure" }}
{{- $_ = merge $settings (dict "kafka_users" true "http_users" true) }}
{{- end }}
{{- range $key, $value := .Values.settings }}
{{- if kindIs "map" $value }}
{{- range $inner, $its := $value }}{{ $_ = set $settings (printf "%s__%s" $key $inner) $its }}{{ end }}
{{- else }}{{ $_ = set $settings $key $value }}{{ end }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "aegis.metadata" (list . "") | nindent 2 }}
spec:
  serviceName: {{ $name }}-nodes
  replicas: {{ .Values.replicas }}
  # No pod is ready without a majority of the others.
  podManagementPolicy: Parallel
  minReadySeconds: {{ .Values.minReadySeconds }}
  # With Delete, `kubectl scale --replicas=0` would destroy the cluster.
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
  selector:
    matchLabels:
      {{- include "aegis.nodes" . | nindent 6 }}
  template:
    metadata:
      labels: {{ merge (include "aegis.nodes" . | fromYaml) .Values.podLabels | toJson }}
      annotations: {{ merge (dict "checksum/secret" (sha256sum .Values.secret)) .Values.podAnnotations | toJson }}
    spec:
      {{- include "aegis.pod" . | nindent 6 }}
      serviceAccountName: {{ $name }}
      automountServiceAccountToken: {{ .Values.spread.readZoneFromNode }}
      terminationGracePeriodSeconds: 30
      {{- with .Values.affinity }}
      affinity: {{ toJson . }}
      {{- end }}
      {{- if or (ne .Values.spread.zones "none") (ne .Values.spread.machines "none") }}
      topologySpreadConstraints:
        {{- range $key, $how := dict "topology.kubernetes.io/zone" .Values.spread.zones "kubernetes.io/hostname" .Values.spread.machines }}
        {{- if ne $how "none" }}
        - topologyKey: {{ $key }}
          maxSkew: 1
          whenUnsatisfiable: {{ eq $how "required" | ternary "DoNotSchedule" "ScheduleAnyway" }}
          labelSelector:
            matchLabels:
              {{- include "aegis.nodes" $ | nindent 14 }}
        {{- end }}
        {{- end }}
      {{- end }}
      {{- if .Values.spread.readZoneFromNode }}
      initContainers:
        - name: zone
          {{- include "aegis.container" . | nindent 10 }}
          {{- include "aegis.script" (list . "zone.py") | nindent 10 }}
          args: [$(MACHINE), /tmp/zone.toml]
          env:
            - {name: MACHINE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
          resources: {{ toJson .Values.jobs.resources }}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
      {{- end }}
      containers:
        - name: node
          {{- include "aegis.container" . | nindent 10 }}
          {{- $run := printf "aegis node run%s" (.Values.spread.readZoneFromNode | ternary " --config /tmp/zone.toml" "") }}
          {{- if $external.enabled }}
          {{- $host := required "kafka.external.host is missing: the name or address at which clients outside reach the brokers." $external.host }}
          {{- if not .Values.kafka.enabled }}{{ fail "kafka.external needs kafka.enabled." }}{{ end }}
          {{- $isNodePort := eq $external.type "NodePort" }}
          {{- if not (or $isNodePort (contains "{n}" $host) (eq (int .Values.replicas) 1)) }}
          {{- fail "kafka.external.host needs {n}, because each pod has its own load balancer." }}
          {{- end }}
          # Kubernetes cannot add the pod's number to a port.
          command:
            - sh
            - -c
            - |
              n=${POD_NAME##*-}
              port=$$(( {{ $isNodePort | ternary (printf "%d + n" (int $external.firstNodePort)) (int $external.port) }} ))
              export AEGIS_KAFKA_LISTENERS="[{name = 'outside', address = '0.0.0.0:9094', advertised = '{{ replace "{n}" "${n}" $host }}:$port'}]"
              exec {{ $run }}
          {{- else }}
          command: {{ splitList " " $run | toJson }}
          {{- end }}
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: POD_ZONE, valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}}
            {{- range $key, $value := merge $fixed $settings }}
            {{- if not (kindIs "invalid" $value) }}
            - {name: AEGIS_{{ upper $key }}, value: {{ include "aegis.variable" $value | quote }}}
            {{- end }}
            {{- end }}
            {{- range .Values.extraEnv }}
            - {{ toJson . }}
            {{- end }}
          {{- with $remote.envSecret }}
          envFrom: [{secretRef: {name: {{ quote . }}}}]
          {{- end }}
          ports:
            - {name: native, containerPort: 7101}
            - {name: metrics, containerPort: 9100}
            {{- if .Values.kafka.enabled }}
            - {name: kafka, containerPort: 9092}
            {{- end }}
            {{- if $external.enabled }}
            - {name: outside, containerPort: 9094}
            {{- end }}
            {{- if .Values.dashboard.enabled }}
            - {name: dashboard, containerPort: 8081}
            {{- end }}
          # /health judges only this pod, so an outage of the cluster restarts none.
          startupProbe:
            httpGet: {path: /health, port: metrics, scheme: {{ $scheme }}}
            periodSeconds: 3
            timeoutSeconds: 5
            failureThreshold: 600 # a node may have long logs to replay
          livenessProbe:
            httpGet: {path: /health, port: metrics, scheme: {{ $scheme }}}
            periodSeconds: 20
            timeoutSeconds: 5
            failureThreshold: 9
          readinessProbe:
            # With all disks full, readers and the dashboard still need the Service.
            httpGet: {path: "/ready?exclude=disk", port: metrics, scheme: {{ $scheme }}}
            periodSeconds: 3
            timeoutSeconds: 5
            failureThreshold: 3
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/aegis}
            {{- include "aegis.mounts" . | nindent 12 }}
            {{- if include "aegis.hasTls" . }}
            - {name: tls, mountPath: /etc/aegis/tls, readOnly: true}
            {{- end }}
      volumes:
        {{- include "aegis.volumes" . | nindent 8 }}
        {{- if include "aegis.hasTls" . }}
        - name: tls
          secret:
            secretName: {{ include "aegis.tlsSecret" . | quote }}
            defaultMode: 288 # 0440
        {{- end }}
  volumeClaimTemplates:
    # Without the labels of versions, since no upgrade may change this.
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage.size | quote }}
