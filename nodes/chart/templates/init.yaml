{{- /*
Only an installation initializes a cluster. After the loss of all volumes, an upgrade or a rollback
would otherwise create an empty one. An installation is complete when its Job has succeeded, so an
upgrade that repairs a failed one gets the Job again.
*/}}
{{- $name := include "aegis.name" . }}
{{- $isInstalling := .Release.IsInstall }}
{{- $init := toString .Values.init }}
{{- if eq $init "auto" }}
{{- range (lookup "batch/v1" "Job" .Release.Namespace "").items }}
{{- $isInit := regexMatch (printf "^%s-init-[0-9]+$" $name) .metadata.name }}
{{- if and $isInit (not (dig "status" "succeeded" 0 .)) }}{{ $isInstalling = true }}{{ end }}
{{- end }}
{{- end }}
{{- if or (eq $init "true") (and (eq $init "auto") $isInstalling) }}
{{- /* Not a hook: `helm install --wait` runs those once the pods are ready, which needs this Job. */}}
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
          command: [sh, -c, 'test -n "$ROLLED_BACK" || exec aegis cluster init --timeout 10m']
          envFrom: [{configMapRef: {name: {{ $name }}-rollback, optional: true}}]
          {{- include "aegis.admin" . | nindent 10 }}
      volumes:
        {{- include "aegis.volumes" . | nindent 8 }}
---
# A rollback to this revision creates its Job again. This tells the Job to do nothing.
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "aegis.metadata" (list . "-rollback") | nindent 2 }}
  annotations:
    helm.sh/hook: pre-rollback
    helm.sh/hook-delete-policy: before-hook-creation
data: {ROLLED_BACK: "true"}
---
# This hook deletes the ConfigMap that an earlier rollback has left.
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "aegis.metadata" (list . "-rollback") | nindent 2 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
data: {ROLLED_BACK: ""}
{{- end }}
