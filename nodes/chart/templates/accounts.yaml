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
{{- /* Helm runs the shrink hook before it creates ordinary resources, so its account is a hook too. */}}
{{- $hook := dict "helm.sh/hook" "pre-upgrade,pre-rollback" "helm.sh/hook-weight" "-1" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "aegis.metadata" (list . "-shrink-hook") | nindent 2 }}
  annotations: {{ toJson $hook }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "aegis.metadata" (list . "-shrink-hook") | nindent 2 }}
  annotations: {{ toJson $hook }}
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
  {{- include "aegis.metadata" (list . "-shrink-hook") | nindent 2 }}
  annotations: {{ toJson $hook }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-shrink-hook}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}-shrink-hook, namespace: {{ quote .Release.Namespace }}}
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
