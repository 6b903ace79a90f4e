# Lockgate before a Redis that exists. Each value has its meaning above it; values.schema.json refuses misspelt ones.

# Where the upstream is: redis://, rediss://, redis-sentinel://, redis-cluster:// or redis-quorum://.
upstream: ""
# A URL with passwords stands in a secret instead, under the key url; its name.
upstreamSecret: ""

# The keys whose locks are served in order of arrival, as with --fair: a glob, or a list of them. "*" finds the locks of any library.
# Without this or a rule in config, only lock:*, locks:*, redlock:* and *:lock count as locks. They are restored after a failover,
# but not served in order, and a library's other locks get neither.
fair: []

# No LOCK.* lock gets a second holder, even if a Lockgate pod and the Redis master fail together. After such a failure, and on a new Redis,
# no such lock is granted for maxTtl, which is also the default and longest lease. It replaces max_ttl and default_ttl in config.
strictFailover:
  enabled: false
  maxTtl: 30s

image:
  repository: lockgate
  # Empty is the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# More than one: a node that is replaced or lost is not noticed by clients that connect again.
replicas: 2

# Further settings, as lockgate.toml has them. A change replaces the pods, one after the other.
# Sentinel and cluster clients are given the service's name. For clients outside the cluster, set nodes.announce to the address that they use.
config: |
  [log]
  format = "json"

  [links]
  # Longer than a failover takes: clients do not notice it.
  hold = "15s"

service:
  type: ClusterIP
  port: 7379
  annotations: {}

# A secret with users in Redis' ACL syntax under the key users.acl; empty leaves rights to the upstream.
users:
  secret: ""

# A secret of the type kubernetes.io/tls; with one, clients can connect with TLS at this port, beside the plain one.
tls:
  secret: ""
  port: 7389

# The page, figures and API. Without a secret a token is made, and kept over upgrades.
# Name a secret if you use `helm template`, as Argo CD does: it cannot see the token in the cluster, and makes a new one each time.
admin:
  secret: ""
  key: admin-token

# Terraform's HTTP backend, at the admin port.
terraform:
  # A secret with the backend's password under the key token.
  secret: ""
  # An existing PersistentVolumeClaim that keeps the states. All pods mount it, so it needs the access mode ReadWriteMany
  # unless they run on one machine. Leave it empty if config has a terraform.state_url.
  claim: ""

# For the Prometheus operator.
serviceMonitor:
  enabled: false
  interval: 15s
  labels: {}

resources:
  requests: { cpu: 250m, memory: 64Mi }
  limits: { memory: 1Gi }
# Further environment variables, as in a pod; LOCKGATE_… ones are settings.
env: []
podAnnotations: {}
nodeSelector: {}
tolerations: []
affinity: {}
