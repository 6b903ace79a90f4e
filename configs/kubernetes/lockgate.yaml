# Lockgate for the whole cluster: clients connect to lockgate.lockgate:7379. examples/ has it beside each application, and on each machine.
apiVersion: v1
kind: Service
metadata:
  name: lockgate
spec:
  selector: { app: lockgate }
  ports: [{ name: redis, port: 7379 }]
---
# An address for each node, for Prometheus.
apiVersion: v1
kind: Service
metadata:
  name: lockgate-nodes
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app: lockgate }
  ports: [{ name: admin, port: 7380 }]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: lockgate
spec:
  maxUnavailable: 1
  selector: { matchLabels: { app: lockgate } }
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: lockgate
spec:
  replicas: 2
  selector: { matchLabels: { app: lockgate } }
  # One after the other, and never fewer than there are.
  strategy: { type: RollingUpdate, rollingUpdate: { maxSurge: 1, maxUnavailable: 0 } }
  template:
    metadata:
      labels: { app: lockgate }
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
      topologySpreadConstraints:
        - { maxSkew: 1, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: ScheduleAnyway, labelSelector: { matchLabels: { app: lockgate } } }
      containers:
        - name: lockgate
          image: lockgate
          imagePullPolicy: IfNotPresent
          # Finds the locks of any library, serves them in order of arrival, and restores them after a failover.
          args: [serve, --fair, "*"]
          env:
            - { name: REDIS_PASSWORD, valueFrom: { secretKeyRef: { name: lockgate, key: redis-password } } }
            - name: LOCKGATE_UPSTREAM
              value: redis-sentinel://:$(REDIS_PASSWORD)@sentinel-0.sentinel,sentinel-1.sentinel,sentinel-2.sentinel/main?sentinel_password=$(REDIS_PASSWORD)
            - { name: LOCKGATE_ADMIN, value: "0.0.0.0:7380" }
            - { name: LOCKGATE_ADMIN_TOKEN, valueFrom: { secretKeyRef: { name: lockgate, key: admin-token } } }
            - { name: LOCKGATE_NODES__ID, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            # Without it, the nodes sign their messages with the password.
            - { name: LOCKGATE_NODES__SECRET, valueFrom: { secretKeyRef: { name: lockgate, key: nodes-secret, optional: true } } }
            # Sentinel and cluster clients are given the service's address.
            - { name: NAMESPACE, valueFrom: { fieldRef: { fieldPath: metadata.namespace } } }
            - { name: LOCKGATE_NODES__ANNOUNCE, value: "lockgate.$(NAMESPACE):7379" }
            # Longer than a failover takes: clients do not notice it.
            - { name: LOCKGATE_LINKS__HOLD, value: 15s }
            - { name: LOCKGATE_LOG__FORMAT, value: json }
          ports: [{ name: redis, containerPort: 7379 }, { name: admin, containerPort: 7380 }]
          livenessProbe: { httpGet: { path: /healthz, port: admin }, periodSeconds: 10, failureThreshold: 3 }
          readinessProbe: { httpGet: { path: /readyz, port: admin }, periodSeconds: 5, timeoutSeconds: 3 }
          # Clients are sent elsewhere before the drain begins.
          lifecycle: { preStop: { exec: { command: [sleep, "5"] } } }
          resources: { requests: { cpu: 250m, memory: 64Mi }, limits: { memory: 1Gi } }
          securityContext: { allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: { drop: [ALL] } }
