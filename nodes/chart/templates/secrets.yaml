{{- $name := include "aegis.name" . }}
{{- if and .Values.secret .Values.existingSecret }}{{ fail "Set secret or existingSecret, not both." }}{{ end }}
{{- if not .Values.existingSecret }}
{{- $kept := lookup "v1" "Secret" .Release.Namespace $name | dig "data" "secret" "" }}
{{- $secret := .Values.secret | b64enc | default $kept }}
{{- if and (not $secret) (lookup "apps/v1" "StatefulSet" .Release.Namespace $name) }}
{{- fail (printf "The Secret %s is gone, and a new one would lock out the running nodes. Give its value as `secret`; the pods have it in /etc/aegis/secret/secret." $name) }}
{{- end }}
{{- if not (or $secret .Values.generateSecrets) }}{{ fail "With generateSecrets false, set existingSecret or secret." }}{{ end }}
apiVersion: v1
kind: Secret
metadata:
  {{- include "aegis.metadata" (list . "") | nindent 2 }}
  annotations:
    helm.sh/resource-policy: keep # as the volumes are kept
data:
  secret: {{ $secret | default (randAlphaNum 40 | b64enc) | quote }}
{{- end }}

{{- if and (include "aegis.hasTls" .) (not .Values.tls.existingSecret) }}
{{- $service := printf "%s.%s" $name .Release.Namespace }}
{{- $names := list (printf "*.%s" (include "aegis.domain" .)) $name $service (printf "%s.svc" $service) (printf "%s.svc.%s" $service .Values.clusterDomain) "localhost" "127.0.0.1" }}
{{- $names = concat $names .Values.tls.extraNames }}
{{- if .Values.kafka.external.enabled }}
{{- /* For all pods that there may be, so that scaling needs no other certificate. */}}
{{- range $n := until 64 }}
{{- $names = append $names (replace "{n}" (toString $n) $.Values.kafka.external.host) }}
{{- end }}
{{- end }}
{{- $addresses := list }}
{{- $hosts := list }}
{{- range uniq $names | compact }}
{{- if regexMatch "^[0-9.]+$|:" . }}{{ $addresses = append $addresses (trimAll "[]" .) }}{{ else }}{{ $hosts = append $hosts . }}{{ end }}
{{- end }}

{{- $ca := dict }}
{{- with (lookup "v1" "Secret" .Release.Namespace (printf "%s-ca" $name)).data }}
{{- $ca = buildCustomCert (get . "tls.crt") (get . "tls.key") }}
{{- else }}
{{- if not $.Values.generateSecrets }}{{ fail "With generateSecrets false, set tls.existingSecret." }}{{ end }}
{{- $ca = genCA (printf "%s authority" $name) 3650 }}
{{- end }}
{{- $checksum := list $ca.Cert $hosts $addresses | toJson | sha256sum }}
{{- $old := lookup "v1" "Secret" .Release.Namespace (printf "%s-tls" $name) }}
---
apiVersion: v1
kind: Secret
metadata:
  {{- include "aegis.metadata" (list . "-ca") | nindent 2 }}
  annotations:
    helm.sh/resource-policy: keep # clients trust it
type: kubernetes.io/tls
data:
  tls.crt: {{ b64enc $ca.Cert }}
  tls.key: {{ b64enc $ca.Key }}
---
apiVersion: v1
kind: Secret
metadata:
  {{- include "aegis.metadata" (list . "-tls") | nindent 2 }}
  annotations:
    checksum/names: {{ quote $checksum }}
type: kubernetes.io/tls
data:
  {{- if eq $checksum (dig "metadata" "annotations" "checksum/names" "" $old) }}
  {{- toYaml $old.data | nindent 2 }}
  {{- else }}
  {{- $certificate := genSignedCert $name $addresses $hosts 3650 $ca }}
  ca.crt: {{ b64enc $ca.Cert }}
  tls.crt: {{ b64enc $certificate.Cert }}
  tls.key: {{ b64enc $certificate.Key }}
  {{- end }}
{{- end }}
