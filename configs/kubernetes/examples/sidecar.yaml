# Lockgate beside an application, in its pod: the application speaks to 127.0.0.1:7379, and nobody else does. An init container that restarts always
# (Kubernetes 1.29) is there before the application begins, and ends after it.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: application
spec:
  replicas: 3
  selector: { matchLabels: { app: application } }
  template:
    metadata:
      labels: { app: application }
    spec:
      initContainers:
        - name: lockgate
          image: lockgate
          restartPolicy: Always
          args: [serve, --fair, "*"]
          env:
            - { name: LOCKGATE_LISTEN, value: "127.0.0.1:7379" }
            # The same in every pod, so that each application stays with its own node.
            - { name: LOCKGATE_NODES__ANNOUNCE, value: "127.0.0.1:7379" }
            - { name: LOCKGATE_UPSTREAM, value: "redis://redis.example:6379" }
            # The default exceeds this container's memory limit.
            - { name: LOCKGATE_FAILOVER__MEMORY, value: 64mb }
            - { name: LOCKGATE_NODES__ID, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
          # --live, because a failed startup probe restarts the container, and a Redis outage is no reason for that.
          startupProbe: { exec: { command: [lockgate, ping, --live] }, periodSeconds: 1, timeoutSeconds: 4, failureThreshold: 30 }
          resources: { requests: { cpu: 50m, memory: 32Mi }, limits: { memory: 256Mi } }
          securityContext: { allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: { drop: [ALL] } }
      containers:
        - name: application
          image: application
          env: [{ name: REDIS_URL, value: "redis://127.0.0.1:7379" }]
