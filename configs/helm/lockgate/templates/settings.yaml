apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "lockgate.name" . }}
  labels: {{- include "lockgate.labels" . | nindent 4 }}
data:
  lockgate.toml: |
    {{- .Values.config | nindent 4 }}
{{- if not .Values.admin.secret }}
{{- $standing := lookup "v1" "Secret" .Release.Namespace (include "lockgate.name" .) }}
---
# Each run of `helm template` makes another token here. To keep one, put it into a secret and name that in admin.secret.
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "lockgate.name" . }}
  labels: {{- include "lockgate.labels" . | nindent 4 }}
data:
  {{ .Values.admin.key }}: {{ dig "data" .Values.admin.key (randAlphaNum 32 | b64enc) $standing }}
{{- end }}
