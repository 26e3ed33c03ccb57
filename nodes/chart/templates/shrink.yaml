{{- /* It decides when it runs, not when it is rendered, so that it also serves a rollback. */}}
{{- if .Values.decommissionOnScaleDown }}
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "aegis.metadata" (list . "-shrink") | nindent 2 }}
  annotations:
    helm.sh/hook: pre-upgrade,pre-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 0
  template:
    metadata:
      {{- include "aegis.jobMetadata" (list . "shrink") | nindent 6 }}
    spec:
      {{- include "aegis.pod" . | nindent 6 }}
      serviceAccountName: {{ include "aegis.name" . }}-shrink-hook
      restartPolicy: Never
      containers:
        - name: shrink
          {{- include "aegis.script" (list . "shrink.py") | nindent 10 }}
          args: [{{ include "aegis.name" . }}, {{ quote .Values.replicas }}]
          {{- include "aegis.admin" . | nindent 10 }}
      volumes:
        {{- include "aegis.volumes" . | nindent 8 }}
{{- end }}
