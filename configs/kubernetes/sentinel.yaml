# Three that agree on who is the master.
apiVersion: v1
kind: Service
metadata:
  name: sentinel
spec:
  clusterIP: None
  # They find one another before they are ready.
  publishNotReadyAddresses: true
  selector: { app: sentinel }
  ports: [{ name: redis, port: 26379 }]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: sentinel
spec:
  maxUnavailable: 1
  selector: { matchLabels: { app: sentinel } }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: sentinel
spec:
  serviceName: sentinel
  replicas: 3
  selector: { matchLabels: { app: sentinel } }
  template:
    metadata:
      labels: { app: sentinel }
    spec:
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 30
      # The server waits for each lookup. A Sentinel that a lost packet holds up for 2 s starts no failover for the next 30 s.
      dnsConfig: { options: [{ name: timeout, value: "1" }] }
      securityContext:
        runAsNonRoot: true
        runAsUser: 999
        runAsGroup: 999
        fsGroup: 999
        seccompProfile: { type: RuntimeDefault }
      topologySpreadConstraints:
        - { maxSkew: 1, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: ScheduleAnyway, labelSelector: { matchLabels: { app: sentinel } } }
      containers:
        - name: sentinel
          image: redis:8.2
          command: [sh, /etc/redis/start.sh, sentinel]
          env:
            - { name: POD, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            - { name: SELF, value: $(POD).sentinel }
            - { name: FIRST, value: redis-0.redis }
            - { name: SENTINELS, value: sentinel-0.sentinel sentinel-1.sentinel sentinel-2.sentinel }
            - { name: REDIS_PASSWORD, valueFrom: { secretKeyRef: { name: lockgate, key: redis-password } } }
            - { name: REDISCLI_AUTH, value: $(REDIS_PASSWORD) }
          ports: [{ name: redis, containerPort: 26379 }]
          readinessProbe: { exec: { command: [redis-cli, -e, -p, "26379", ping] }, periodSeconds: 5, timeoutSeconds: 3 }
          livenessProbe: { tcpSocket: { port: redis }, periodSeconds: 10, failureThreshold: 6 }
          resources: { requests: { cpu: 100m, memory: 32Mi }, limits: { memory: 64Mi } }
          securityContext: { allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: { drop: [ALL] } }
          volumeMounts:
            - { name: data, mountPath: /data }
            - { name: config, mountPath: /etc/redis }
            - { name: tmp, mountPath: /tmp }
      volumes:
        - { name: config, configMap: { name: redis } }
        - { name: tmp, emptyDir: {} }
  volumeClaimTemplates:
    - metadata: { name: data }
      spec: { accessModes: [ReadWriteOnce], resources: { requests: { storage: 100Mi } } }
