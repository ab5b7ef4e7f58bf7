# Three nodes on one machine. Run `./setup` once; see docs/deploy/compose.md.
name: nodenomad

x-node: &node
  image: ${NODENOMAD_IMAGE:-nodenomad:0.6.0}
  restart: unless-stopped
  # A node transfers leadership of its shards before it exits. Docker would wait only 10 seconds.
  stop_grace_period: 5m
  # The node sizes its caches from this limit.
  mem_limit: ${NODENOMAD_MEMORY:-2g}
  ulimits:
    nofile: 65536
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  secrets: [cluster]
  # Compose mounts a secret with the owner and mode that it has on the host. `setup` writes its group to `.env`.
  group_add: ["${SECRET_GROUP:?run ./setup first}"]
  healthcheck:
    test: [CMD, /nomad, health]
    interval: 5s
    retries: 2
    start_period: 5m

x-environment: &environment
  NODENOMAD_PEERS: n1:7300,n2:7300,n3:7300
  NODENOMAD_SECRET_FILE: /run/secrets/cluster
  NODENOMAD_REDIS: "[::]:7379"

services:
  n1:
    <<: *node
    environment:
      <<: *environment
      NODENOMAD_ADVERTISE: n1:7300
    volumes: ["n1:/data"]
    ports: ["127.0.0.1:7301:7300", "127.0.0.1:7381:7379"]

  n2:
    <<: *node
    environment:
      <<: *environment
      NODENOMAD_ADVERTISE: n2:7300
    volumes: ["n2:/data"]
    ports: ["127.0.0.1:7302:7300", "127.0.0.1:7382:7379"]

  n3:
    <<: *node
    environment:
      <<: *environment
      NODENOMAD_ADVERTISE: n3:7300
    volumes: ["n3:/data"]
    ports: ["127.0.0.1:7303:7300", "127.0.0.1:7383:7379"]

  prometheus:
    profiles: [monitoring]
    image: prom/prometheus:v3.5.0
    restart: unless-stopped
    volumes:
      - ../monitoring/prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ../monitoring/alerts.yml:/etc/prometheus/alerts.yml:ro
      - prometheus:/prometheus
    ports: ["127.0.0.1:9090:9090"]

  alertmanager:
    profiles: [monitoring]
    image: prom/alertmanager:v0.28.1
    restart: unless-stopped
    volumes:
      - ../monitoring/alertmanager.yml:/etc/alertmanager/alertmanager.yml:ro
      - alertmanager:/alertmanager
    ports: ["127.0.0.1:9093:9093"]

  grafana:
    profiles: [monitoring]
    image: grafana/grafana:12.1.0
    restart: unless-stopped
    # Everyone who reaches the port can view the dashboard, and nobody can log in with the default password.
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_BASIC_ENABLED: "false"
      GF_AUTH_DISABLE_LOGIN: "true"
      GF_AUTH_DISABLE_LOGIN_FORM: "true"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/dashboards/nodenomad.json
    volumes:
      - ./grafana/datasources.yml:/etc/grafana/provisioning/datasources/nodenomad.yml:ro
      - ./grafana/dashboards.yml:/etc/grafana/provisioning/dashboards/nodenomad.yml:ro
      - ../monitoring/dashboard.json:/etc/grafana/dashboards/nodenomad.json:ro
    ports: ["127.0.0.1:3000:3000"]

secrets:
  cluster:
    file: ./secrets/cluster

volumes:
  n1:
  n2:
  n3:
  prometheus:
  alertmanager:
