{{- /*
Not a hook: `helm install --wait` runs those once the pods are ready, which they are only after this.
Not at an upgrade: after the loss of all volumes, that would found an empty cluster unasked.
*/}}
{{- $init := toString .Values.init }}
{{- if or (eq $init "true") (and (eq $init "auto") .Release.IsInstall) }}
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "aegis.metadata" (list . (printf "-init-%d" .Release.Revision)) | nindent 2 }}
spec:
  backoffLimit: 20
  template:
    metadata:
      {{- include "aegis.jobMetadata" (list . "init") | nindent 6 }}
    spec:
      {{- include "aegis.pod" . | nindent 6 }}
      automountServiceAccountToken: false
      restartPolicy: OnFailure
      containers:
        - name: init
          command: [aegis, cluster, init, --timeout, 10m]
          {{- include "aegis.admin" . | nindent 10 }}
      volumes:
        {{- include "aegis.volumes" . | nindent 8 }}
{{- end }}
