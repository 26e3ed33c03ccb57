{{- with .Values.backup }}
{{- if .enabled }}
{{- if eq (empty .place) (empty .existingClaim) }}{{ fail "Set either backup.place or backup.existingClaim." }}{{ end }}
{{- if and .place (not (contains "://" .place)) }}{{ fail "backup.place must be an object store, such as s3://bucket/path. For a volume, set backup.existingClaim." }}{{ end }}
apiVersion: batch/v1
kind: CronJob
metadata:
  {{- include "aegis.metadata" (list $ "-backup") | nindent 2 }}
spec:
  schedule: {{ quote .schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      podFailurePolicy: # another full backup would not repair what the first has left damaged
        rules: [{action: FailJob, onExitCodes: {operator: In, values: [3]}}]
      template:
        metadata:
          {{- include "aegis.jobMetadata" (list $ "backup") | nindent 10 }}
        spec:
          {{- include "aegis.pod" $ | nindent 10 }}
          serviceAccountName: {{ include "aegis.name" $ }}
          restartPolicy: Never
          containers:
            - name: backup
              command:
                - sh
                - -ec
                - |
                  aegis backup create "$0"
                  {{- if .verify }}
                  if ! aegis backup verify "$0"; then
                    aegis backup create --full "$0"
                    aegis backup verify "$0" || exit 3
                  fi
                  {{- end }}
                  aegis backup prune "$0" --keep {{ int .keep }} --yes
                - {{ .place | default (printf "/backups/%s" (include "aegis.name" $)) | quote }}
              {{- with .envSecret }}
              envFrom: [{secretRef: {name: {{ quote . }}}}]
              {{- end }}
              {{- include "aegis.admin" $ | nindent 14 }}
                {{- if .existingClaim }}
                - {name: backups, mountPath: /backups}
                {{- end }}
          volumes:
            {{- include "aegis.volumes" $ | nindent 12 }}
            {{- with .existingClaim }}
            - {name: backups, persistentVolumeClaim: {claimName: {{ quote . }}}}
            {{- end }}
{{- end }}
{{- end }}
