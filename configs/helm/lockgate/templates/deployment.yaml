{{- $terraform := .Values.terraform | default dict }}
{{- $setsStateDir := or (regexMatch "(?m)^[^#\n]*\\bstate_dir\\s*=\\s*[\"'][^\"']" .Values.config) (contains "LOCKGATE_TERRAFORM__STATE_DIR" (toJson .Values.env)) }}
{{- if $setsStateDir }}
{{- fail "terraform.state_dir: a pod has no lasting folder of its own; copy its states to a volume that all pods share, name that in terraform.claim, and remove the setting" }}
{{- end }}
{{- if and $terraform.claim (not $terraform.secret) }}
{{- fail "terraform.secret: states need a password; put it into a secret under the key token, and name that secret here" }}
{{- end }}
{{- $fair := .Values.fair | default list }}
{{- if kindIs "string" $fair }}
{{- $fair = list $fair }}
{{- end }}
{{- /* A variable would override the user's own address in config. */}}
{{- $setsAnnounce := or (regexMatch "(?m)^[^#\n]*\\bannounce[\"']?\\s*=\\s*[\"'][^\"']" .Values.config) (contains "\"LOCKGATE_NODES__ANNOUNCE\"" (toJson .Values.env)) }}
{{- $setsAnnounceTls := or (regexMatch "(?m)^[^#\n]*\\bannounce_tls[\"']?\\s*=\\s*[\"'][^\"']" .Values.config) (contains "\"LOCKGATE_NODES__ANNOUNCE_TLS\"" (toJson .Values.env)) }}
{{- $host := printf "%s.%s" (include "lockgate.name" .) .Release.Namespace }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "lockgate.name" . }}
  labels: {{- include "lockgate.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicas }}
  selector:
    matchLabels: {{- include "lockgate.selector" . | nindent 6 }}
  # One after the other, and never fewer than there are.
  strategy: { type: RollingUpdate, rollingUpdate: { maxSurge: 1, maxUnavailable: 0 } }
  template:
    metadata:
      labels: {{- include "lockgate.labels" . | nindent 8 }}
      annotations:
        checksum/settings: {{ .Values.config | sha256sum }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      automountServiceAccountToken: false
      # Variables such as LOCKGATE_PORT, which Kubernetes makes for services, are no settings.
      enableServiceLinks: false
      # More than drain_timeout.
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 7379
        runAsGroup: 7379
        fsGroup: 7379
        seccompProfile: { type: RuntimeDefault }
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- include "lockgate.selector" . | nindent 14 }}
      {{- with .Values.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.affinity }}
      affinity: {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: lockgate
          image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: [serve, --config, /etc/lockgate/lockgate.toml{{ range $fair }}, {{ printf "--fair=%s" . | quote }}{{ end }}]
          env:
            - { name: LOCKGATE_LISTEN, value: "0.0.0.0:7379" }
            - {{ include "lockgate.upstream" . }}
            - { name: LOCKGATE_ADMIN, value: "0.0.0.0:7380" }
            - { name: LOCKGATE_ADMIN_TOKEN, valueFrom: { secretKeyRef: { name: {{ include "lockgate.adminSecret" . }}, key: {{ .Values.admin.key }} } } }
            - { name: LOCKGATE_NODES__ID, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            {{- if not $setsAnnounce }}
            - { name: LOCKGATE_NODES__ANNOUNCE, value: "{{ $host }}:{{ .Values.service.port }}" }
            {{- if and .Values.tls.secret (not $setsAnnounceTls) }}
            - { name: LOCKGATE_NODES__ANNOUNCE_TLS, value: "{{ $host }}:{{ .Values.tls.port }}" }
            {{- end }}
            {{- end }}
            {{- if .Values.strictFailover.enabled }}
            - { name: LOCKGATE_FAILOVER__STRICT, value: "true" }
            - { name: LOCKGATE_MAX_TTL, value: {{ .Values.strictFailover.maxTtl | quote }} }
            - { name: LOCKGATE_DEFAULT_TTL, value: {{ .Values.strictFailover.maxTtl | quote }} }
            {{- end }}
            {{- if .Values.users.secret }}
            - { name: LOCKGATE_ACL__FILE, value: /run/lockgate/users/users.acl }
            {{- end }}
            {{- if .Values.tls.secret }}
            - { name: LOCKGATE_LISTEN_TLS, value: "0.0.0.0:7389" }
            - { name: LOCKGATE_TLS__CERT, value: /run/lockgate/tls/tls.crt }
            - { name: LOCKGATE_TLS__KEY, value: /run/lockgate/tls/tls.key }
            {{- end }}
            {{- if $terraform.secret }}
            - { name: LOCKGATE_TERRAFORM__TOKEN, valueFrom: { secretKeyRef: { name: {{ $terraform.secret }}, key: token } } }
            {{- end }}
            {{- if $terraform.claim }}
            - { name: LOCKGATE_TERRAFORM__STATE_DIR, value: /var/lib/lockgate/terraform }
            {{- end }}
            {{- with .Values.env }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - { name: redis, containerPort: 7379 }
            - { name: admin, containerPort: 7380 }
            {{- if .Values.tls.secret }}
            - { name: redis-tls, containerPort: 7389 }
            {{- end }}
          livenessProbe: { httpGet: { path: /healthz, port: admin }, periodSeconds: 10, failureThreshold: 3 }
          readinessProbe: { httpGet: { path: /readyz, port: admin }, periodSeconds: 5, timeoutSeconds: 3 }
          # Clients are sent elsewhere before the drain begins.
          lifecycle: { preStop: { exec: { command: [sleep, "5"] } } }
          resources: {{- toYaml .Values.resources | nindent 12 }}
          securityContext: { allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: { drop: [ALL] } }
          volumeMounts:
            - { name: settings, mountPath: /etc/lockgate, readOnly: true }
            {{- if .Values.users.secret }}
            - { name: users, mountPath: /run/lockgate/users, readOnly: true }
            {{- end }}
            {{- if .Values.tls.secret }}
            - { name: tls, mountPath: /run/lockgate/tls, readOnly: true }
            {{- end }}
            {{- if $terraform.claim }}
            - { name: terraform, mountPath: /var/lib/lockgate/terraform }
            {{- end }}
      volumes:
        - { name: settings, configMap: { name: {{ include "lockgate.name" . }} } }
        {{- if .Values.users.secret }}
        - { name: users, secret: { secretName: {{ .Values.users.secret }}, defaultMode: 288 } }
        {{- end }}
        {{- if .Values.tls.secret }}
        - { name: tls, secret: { secretName: {{ .Values.tls.secret }}, defaultMode: 288 } }
        {{- end }}
        {{- if $terraform.claim }}
        - { name: terraform, persistentVolumeClaim: { claimName: {{ $terraform.claim }} } }
        {{- end }}
