apiVersion: v1
kind: Service
metadata:
  name: {{ include "lockgate.name" . }}
  labels: {{- include "lockgate.labels" . | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  selector: {{- include "lockgate.selector" . | nindent 4 }}
  ports:
    - { name: redis, port: {{ .Values.service.port }}, targetPort: redis }
    {{- if .Values.tls.secret }}
    - { name: redis-tls, port: {{ .Values.tls.port }}, targetPort: redis-tls }
    {{- end }}
---
# An address for each node: the page, figures for Prometheus, and Terraform's backend.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "lockgate.name" . }}-nodes
  labels:
    {{- include "lockgate.labels" . | nindent 4 }}
    app.kubernetes.io/component: nodes
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "lockgate.selector" . | nindent 4 }}
  ports: [{ name: admin, port: 7380 }]
{{- if gt (int .Values.replicas) 1 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "lockgate.name" . }}
  labels: {{- include "lockgate.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "lockgate.selector" . | nindent 6 }}
{{- end }}
