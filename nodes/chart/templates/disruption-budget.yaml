{{- if .Values.disruptionBudget }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "aegis.metadata" (list . "") | nindent 2 }}
spec:
  # Also with five nodes, since a partition has three replicas.
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "aegis.nodes" . | nindent 6 }}
{{- end }}
