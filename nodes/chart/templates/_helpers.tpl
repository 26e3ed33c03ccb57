{{/* Short enough for the suffixes that Kubernetes adds to the pods of StatefulSets and CronJobs. */}}
{{- define "aegis.name" -}}
{{- $name := contains "aegis" .Release.Name | ternary .Release.Name (printf "%s-aegis" .Release.Name) -}}
{{- $name = .Values.fullnameOverride | default $name | replace "." "-" -}}
{{- if regexMatch "^[0-9]" $name }}{{ $name = printf "aegis-%s" $name }}{{ end -}}
{{- if gt (len $name) 40 -}}
{{ trunc 33 $name | trimSuffix "-" }}-{{ sha256sum $name | trunc 6 }}
{{- else -}}
{{ $name }}
{{- end -}}
{{- end }}

{{- define "aegis.release" -}}
app.kubernetes.io/name: aegis-cluster
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* Selects the nodes, and no Job's pod. It can never change. */}}
{{- define "aegis.nodes" -}}
{{ include "aegis.release" . }}
app.kubernetes.io/component: node
{{- end }}

{{- define "aegis.labels" -}}
{{ include "aegis.release" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" | trunc 63 | quote }}
{{- end }}

{{/* Takes the root, and the end of the object's name. */}}
{{- define "aegis.metadata" -}}
{{- $root := first . -}}
name: {{ include "aegis.name" $root }}{{ last . }}
namespace: {{ $root.Release.Namespace | quote }}
labels:
  {{- include "aegis.labels" $root | nindent 2 }}
{{- end }}

{{/* Names are written in full: a pod finds its own in /etc/hosts, and no search list is tried. */}}
{{- define "aegis.domain" -}}
{{ include "aegis.name" . }}-nodes.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* Only the first three, so that scaling restarts no pod. */}}
{{- define "aegis.peers" -}}
{{- range $n := until (min 3 .Values.replicas | int) -}}
{{ if $n }},{{ end }}{{ include "aegis.name" $ }}-{{ $n }}.{{ include "aegis.domain" $ }}:7100
{{- end -}}
{{- end }}

{{- define "aegis.bootstrap" -}}
tcp://{{ include "aegis.peers" . | replace ":7100" ":7101" | replace "," ",tcp://" }}
{{- end }}

{{- define "aegis.hasTls" -}}
{{ if or .Values.kafka.enabled .Values.dashboard.enabled }}true{{ end }}
{{- end }}

{{- define "aegis.tlsSecret" -}}
{{ .Values.tls.existingSecret | default (printf "%s-tls" (include "aegis.name" .)) }}
{{- end }}

{{- define "aegis.pod" -}}
enableServiceLinks: false
{{- $context := dict }}
{{- range $key, $value := .Values.podSecurityContext }}
{{- if not (or (kindIs "invalid" $value) (eq (toString $value) "")) }}{{ $_ := set $context $key $value }}{{ end }}
{{- end }}
securityContext: {{ toJson $context }}
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{ toJson . }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{ toJson . }}
{{- end }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ quote . }}
{{- end }}
{{- end }}

{{- define "aegis.container" -}}
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext: {{ toJson .Values.securityContext }}
terminationMessagePolicy: FallbackToLogsOnError
{{- end }}

{{- define "aegis.volumes" -}}
- name: secret
  secret:
    secretName: {{ .Values.existingSecret | default (include "aegis.name" .) | quote }}
    items: [{key: secret, path: secret}]
    defaultMode: 288 # 0440
- name: tmp
  emptyDir: {}
{{- end }}

{{- define "aegis.mounts" -}}
- {name: secret, mountPath: /etc/aegis/secret, readOnly: true}
- {name: tmp, mountPath: /tmp}
{{- end }}

{{/* A container that acts as the administrator. It ends with its mounts, to which more may be added. */}}
{{- define "aegis.admin" -}}
{{ include "aegis.container" . }}
resources: {{ toJson .Values.jobs.resources }}
env:
  - {name: AEGIS_BOOTSTRAP, value: {{ include "aegis.bootstrap" . | quote }}}
  - {name: AEGIS_SECRET_FILE, value: /etc/aegis/secret/secret}
volumeMounts:
  {{- include "aegis.mounts" . | nindent 2 }}
{{- end }}

{{/* Takes the root, and the Job's purpose. */}}
{{- define "aegis.jobMetadata" -}}
{{- $root := first . -}}
labels:
  {{- include "aegis.release" $root | nindent 2 }}
  app.kubernetes.io/component: {{ last . }}
{{- with $root.Values.jobs.podAnnotations }}
annotations: {{ toJson . }}
{{- end }}
{{- end }}

{{/* Takes the root, and a file of scripts/. A hook runs before a ConfigMap would be updated. */}}
{{- define "aegis.script" -}}
{{- $files := (first .).Files -}}
command:
  - python
  - -c
  - |
    {{- $files.Get (printf "scripts/%s" (last .)) | nindent 4 }}
{{- end }}

{{/* A setting as the value of a variable: a list has commas, and a list of tables is TOML. */}}
{{- define "aegis.variable" -}}
{{- if kindIs "string" . -}}
{{ . }}
{{- else if not (kindIs "slice" .) -}}
{{ toJson . }}
{{- else if kindIs "map" (first .) -}}
{{- $tables := list -}}
{{- range . -}}
{{- $pairs := list -}}
{{- range $key, $value := . }}{{ $pairs = append $pairs (printf "%s = %s" $key (toJson $value)) }}{{ end -}}
{{- $tables = append $tables (printf "{%s}" (join ", " $pairs)) -}}
{{- end -}}
[{{ join ", " $tables }}]
{{- else -}}
{{ join "," . }}
{{- end -}}
{{- end }}
