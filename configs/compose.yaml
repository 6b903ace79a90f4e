# Two Lockgate nodes before a Redis that survives the loss of a server, and what watches over them:
#
#   docker compose -f configs/compose.yaml up --build
#   redis-cli -p 7379 -a change-me LOCK.ACQUIRE orders:1 ann
#
# Only this machine reaches the ports: 7379 and 7389 (Lockgate), 7380 (its page), 3000 (Grafana), 9090 (Prometheus), 9093 (Alertmanager).
# Set REDIS_PASSWORD, NODES_SECRET, ADMIN_TOKEN and GRAFANA_PASSWORD, in a file .env beside this one say, before anybody else does.
name: lockgate

x-hardened: &hardened
  restart: unless-stopped
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  logging: { driver: json-file, options: { max-size: 10m, max-file: "3" } }

# Docker passes the name of a stopped container on to an outside resolver. Redis and Sentinel do nothing else while they wait for the
# answer, so a slow one prevents a failover. They therefore have fixed addresses, and find each other in /etc/hosts.
x-hosts: &hosts
  - redis-1:${SERVERS_NET:-10.73.79}.11
  - redis-2:${SERVERS_NET:-10.73.79}.12
  - redis-3:${SERVERS_NET:-10.73.79}.13
  - sentinel-1:${SERVERS_NET:-10.73.79}.21
  - sentinel-2:${SERVERS_NET:-10.73.79}.22
  - sentinel-3:${SERVERS_NET:-10.73.79}.23

x-redis: &redis
  <<: *hardened
  image: redis:8.2
  user: redis
  command: [sh, /etc/redis/start.sh, redis]
  healthcheck: { test: [CMD, redis-cli, -e, ping], interval: 5s, timeout: 3s, retries: 3 }
  extra_hosts: *hosts

x-sentinel: &sentinel
  <<: *hardened
  image: redis:8.2
  user: redis
  command: [sh, /etc/redis/start.sh, sentinel]
  healthcheck: { test: [CMD, redis-cli, -e, -p, "26379", ping], interval: 5s, timeout: 3s, retries: 3 }
  extra_hosts: *hosts
  depends_on: [redis-1, redis-2, redis-3]

x-servers: &servers
  FIRST: redis-1
  SENTINELS: sentinel-1 sentinel-2 sentinel-3
  REDIS_PASSWORD: ${REDIS_PASSWORD:-change-me}
  REDISCLI_AUTH: ${REDIS_PASSWORD:-change-me}

x-lockgate: &lockgate
  <<: *hardened
  build: ..
  image: lockgate
  # Sentinel and cluster clients are given the container's address, which both the host and other containers can dial.
  entrypoint:
    - sh
    - -c
    - LOCKGATE_NODES__ANNOUNCE=$${LOCKGATE_NODES__ANNOUNCE:-$$(hostname -I | cut -d ' ' -f 1):7379} exec lockgate "$$@"
    - lockgate
  # Finds the locks of any library, serves them in order of arrival, and restores them after a failover.
  command: [serve, --fair, "*"]
  depends_on: [sentinel-1, sentinel-2, sentinel-3]

x-lockgate-settings: &lockgate-settings
  # Characters that mean something in a URL are written as % and two digits there; a password of letters and digits needs no care.
  LOCKGATE_UPSTREAM: redis-sentinel://:${REDIS_PASSWORD:-change-me}@sentinel-1,sentinel-2,sentinel-3/main?sentinel_password=${REDIS_PASSWORD:-change-me}
  LOCKGATE_ADMIN: 0.0.0.0:7380
  LOCKGATE_ADMIN_TOKEN: ${ADMIN_TOKEN:-change-me}
  # If it is empty, the nodes sign their messages with the password.
  LOCKGATE_NODES__SECRET: ${NODES_SECRET:-}
  # Longer than a failover takes: clients do not notice it.
  LOCKGATE_LINKS__HOLD: 15s
  LOCKGATE_LOG__FORMAT: json

services:
  redis-1:
    <<: *redis
    environment: { <<: *servers, SELF: redis-1 }
    networks: { default: {}, servers: { ipv4_address: "${SERVERS_NET:-10.73.79}.11" } }
    volumes: ["./redis:/etc/redis:ro", "redis-1:/data"]
  redis-2:
    <<: *redis
    environment: { <<: *servers, SELF: redis-2 }
    networks: { default: {}, servers: { ipv4_address: "${SERVERS_NET:-10.73.79}.12" } }
    volumes: ["./redis:/etc/redis:ro", "redis-2:/data"]
  redis-3:
    <<: *redis
    environment: { <<: *servers, SELF: redis-3 }
    networks: { default: {}, servers: { ipv4_address: "${SERVERS_NET:-10.73.79}.13" } }
    volumes: ["./redis:/etc/redis:ro", "redis-3:/data"]

  sentinel-1:
    <<: *sentinel
    environment: { <<: *servers, SELF: sentinel-1 }
    networks: { default: {}, servers: { ipv4_address: "${SERVERS_NET:-10.73.79}.21" } }
    volumes: ["./redis:/etc/redis:ro", "sentinel-1:/data"]
  sentinel-2:
    <<: *sentinel
    environment: { <<: *servers, SELF: sentinel-2 }
    networks: { default: {}, servers: { ipv4_address: "${SERVERS_NET:-10.73.79}.22" } }
    volumes: ["./redis:/etc/redis:ro", "sentinel-2:/data"]
  sentinel-3:
    <<: *sentinel
    environment: { <<: *servers, SELF: sentinel-3 }
    networks: { default: {}, servers: { ipv4_address: "${SERVERS_NET:-10.73.79}.23" } }
    volumes: ["./redis:/etc/redis:ro", "sentinel-3:/data"]

  lockgate-1:
    <<: *lockgate
    environment: { <<: *lockgate-settings, LOCKGATE_NODES__ID: lockgate-1 }
    ports: ["127.0.0.1:7379:7379", "127.0.0.1:7380:7380"]
    networks: { default: { aliases: [lockgate-nodes] } }
  lockgate-2:
    <<: *lockgate
    environment: { <<: *lockgate-settings, LOCKGATE_NODES__ID: lockgate-2 }
    ports: ["127.0.0.1:7389:7379"]
    networks: { default: { aliases: [lockgate-nodes] } }

  backup:
    <<: *hardened
    build: ./backup
    image: lockgate-backup
    command: [lockgate-backup, every, 2h]
    environment:
      BACKUP_SENTINELS: sentinel-1 sentinel-2 sentinel-3
      BACKUP_PUSHGATEWAY: http://pushgateway:9091
      REDISCLI_AUTH: ${REDIS_PASSWORD:-change-me}
      # Encrypted, and away from this machine: see configs/backup/backup.conf.
      BACKUP_RECIPIENT: ${BACKUP_RECIPIENT:-}
      BACKUP_S3: ${BACKUP_S3:-}
      AWS_ACCESS_KEY_ID: ${AWS_ACCESS_KEY_ID:-}
      AWS_SECRET_ACCESS_KEY: ${AWS_SECRET_ACCESS_KEY:-}
    volumes: ["backups:/var/backups/lockgate"]
    depends_on: [sentinel-1]

  prometheus:
    <<: *hardened
    image: prom/prometheus:v3.5.0
    command: [--config.file=/etc/prometheus/prometheus.yml, --storage.tsdb.path=/prometheus, --storage.tsdb.retention.time=30d]
    volumes: ["./prometheus:/etc/prometheus:ro", "prometheus:/prometheus"]
    # A file whose content stands in this one cannot be put into a container that is read-only.
    read_only: false
    configs: [{ source: admin-token, target: /run/secrets/admin-token }]
    ports: ["127.0.0.1:9090:9090"]
  alertmanager:
    <<: *hardened
    image: prom/alertmanager:v0.28.1
    command: [--config.file=/etc/alertmanager/alertmanager.yml, --storage.path=/alertmanager]
    volumes: ["./alertmanager:/etc/alertmanager:ro", "alertmanager:/alertmanager"]
    ports: ["127.0.0.1:9093:9093"]
  pushgateway:
    <<: *hardened
    image: prom/pushgateway:v1.11.1
  grafana:
    <<: *hardened
    image: grafana/grafana:12.1.1
    environment:
      GF_SECURITY_ADMIN_PASSWORD: ${GRAFANA_PASSWORD:-change-me}
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_ANALYTICS_CHECK_FOR_UPDATES: "false"
    volumes:
      - ./grafana/provisioning:/etc/grafana/provisioning:ro
      - ./grafana/dashboards:/var/lib/grafana/dashboards:ro
      - grafana:/var/lib/grafana
    ports: ["127.0.0.1:3000:3000"]

networks:
  # Set SERVERS_NET to three other numbers if these addresses are in use.
  servers:
    internal: true
    ipam: { config: [{ subnet: "${SERVERS_NET:-10.73.79}.0/27" }] }

configs:
  admin-token: { content: "${ADMIN_TOKEN:-change-me}" }

volumes:
  redis-1:
  redis-2:
  redis-3:
  sentinel-1:
  sentinel-2:
  sentinel-3:
  backups:
  prometheus:
  alertmanager:
  grafana:
