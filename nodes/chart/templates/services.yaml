{{- $name := include "aegis.name" . }}
apiVersion: v1
kind: Service
metadata:
  {{- include "aegis.metadata" (list . "-nodes") | nindent 2 }}
spec:
  clusterIP: None
  # Nodes must find each other to become ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "aegis.nodes" . | nindent 4 }}
  ports:
    - {name: tcp-native, port: 7101, targetPort: native}
---
# A first contact for clients, which then talk to the pods directly.
apiVersion: v1
kind: Service
metadata:
  {{- include "aegis.metadata" (list . "") | nindent 2 }}
spec:
  selector:
    {{- include "aegis.nodes" . | nindent 4 }}
  ports:
    - {name: tcp-native, port: 7101, targetPort: native}
    {{- if .Values.kafka.enabled }}
    - {name: tcp-kafka, port: 9092, targetPort: kafka}
    {{- end }}
    {{- if .Values.dashboard.enabled }}
    - {name: https, port: 8081, targetPort: dashboard}
    {{- end }}
{{- with .Values.kafka.external }}
{{- range $n := until (.enabled | ternary (int $.Values.replicas) 0) }}
{{- $external := $.Values.kafka.external }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "aegis.metadata" (list $ (printf "-outside-%d" $n)) | nindent 2 }}
  annotations: {{ toJson $external.annotations | replace "{n}" (toString $n) }}
spec:
  type: {{ $external.type }}
  # A pod that catches up, or hands over its partitions, still has clients.
  publishNotReadyAddresses: true
  {{- if and (eq $external.type "LoadBalancer") $external.loadBalancerSourceRanges }}
  loadBalancerSourceRanges: {{ toJson $external.loadBalancerSourceRanges }}
  {{- end }}
  selector:
    {{- include "aegis.nodes" $ | nindent 4 }}
    statefulset.kubernetes.io/pod-name: {{ $name }}-{{ $n }}
  ports:
    - name: tcp-kafka
      port: {{ $external.port }}
      targetPort: 9094
      {{- if eq $external.type "NodePort" }}
      nodePort: {{ add $external.firstNodePort $n }}
      {{- end }}
{{- end }}
{{- end }}
