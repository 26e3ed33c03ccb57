apiVersion: v1
kind: Pod
metadata:
  {{- include "aegis.metadata" (list . "-test") | nindent 2 }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation
spec:
  {{- include "aegis.pod" . | nindent 2 }}
  automountServiceAccountToken: false
  restartPolicy: Never
  containers:
    - name: status
      command: [aegis, cluster, status, --ready, --wait, 2m]
      {{- include "aegis.admin" . | nindent 6 }}
  volumes:
    {{- include "aegis.volumes" . | nindent 4 }}
