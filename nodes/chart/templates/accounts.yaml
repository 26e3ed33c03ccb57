{{- $name := include "aegis.name" . }}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "aegis.metadata" (list . "") | nindent 2 }}
  {{- with .Values.serviceAccount.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
automountServiceAccountToken: false
{{- if .Values.decommissionOnScaleDown }}
{{- /* Helm runs the shrink hook before it creates ordinary resources, so its account is a hook too.
A rollback to the chart of release 0.6 needs the ordinary one. */}}
{{- $hook := dict "helm.sh/hook" "pre-upgrade,pre-rollback" "helm.sh/hook-weight" "-1" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{- range $suffix, $annotations := dict "-shrink" dict "-shrink-hook" $hook }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "aegis.metadata" (list $ $suffix) | nindent 2 }}
  {{- with $annotations }}
  annotations: {{ toJson . }}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "aegis.metadata" (list $ $suffix) | nindent 2 }}
  {{- with $annotations }}
  annotations: {{ toJson . }}
  {{- end }}
rules:
  - {apiGroups: [apps], resources: [statefulsets], resourceNames: [{{ $name }}], verbs: [get]}
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    resourceNames: [{{ range $n := untilStep 1 64 1 }}data-{{ $name }}-{{ $n }}, {{ end }}]
    verbs: [delete]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "aegis.metadata" (list $ $suffix) | nindent 2 }}
  {{- with $annotations }}
  annotations: {{ toJson . }}
  {{- end }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}{{ $suffix }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}{{ $suffix }}, namespace: {{ quote $.Release.Namespace }}}
{{- end }}
{{- end }}
{{- if .Values.spread.readZoneFromNode }}
{{- $role := printf "%s:%s:zone" .Release.Namespace $name | quote }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $role }}
  labels:
    {{- include "aegis.labels" . | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $role }}
  labels:
    {{- include "aegis.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $role }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ quote .Release.Namespace }}}
{{- end }}
