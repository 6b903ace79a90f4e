# Lockgate once on each machine: pods speak to the one on their own machine, at port 7379 of status.hostIP.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: lockgate
spec:
  selector: { matchLabels: { app: lockgate-machine } }
  # One machine after the other.
  updateStrategy: { type: RollingUpdate, rollingUpdate: { maxUnavailable: 1 } }
  template:
    metadata:
      labels: { app: lockgate-machine }
    spec:
      containers:
        - name: lockgate
          image: lockgate
          args: [serve, --fair, "*"]
          env:
            - { name: LOCKGATE_UPSTREAM, value: "redis://redis.example:6379" }
            - { name: LOCKGATE_NODES__ID, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
            - { name: MACHINE, valueFrom: { fieldRef: { fieldPath: status.hostIP } } }
            - { name: LOCKGATE_NODES__ANNOUNCE, value: "$(MACHINE):7379" }
          ports: [{ name: redis, containerPort: 7379, hostPort: 7379 }]
          readinessProbe: { exec: { command: [lockgate, ping] }, periodSeconds: 5, timeoutSeconds: 4 }
          resources: { requests: { cpu: 100m, memory: 64Mi }, limits: { memory: 1Gi } }
          securityContext: { allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: { drop: [ALL] } }
---
# How an application finds it.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: application
spec:
  selector: { matchLabels: { app: application } }
  template:
    metadata:
      labels: { app: application }
    spec:
      containers:
        - name: application
          image: application
          env:
            - { name: MACHINE, valueFrom: { fieldRef: { fieldPath: status.hostIP } } }
            - { name: REDIS_URL, value: "redis://$(MACHINE):7379" }
