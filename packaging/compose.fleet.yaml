# Adds two gateways behind nginx, and a helper, to compose.yaml:
#   docker compose --file compose.yaml --file compose.fleet.yaml up
# Each of the three joins in its own volume before the first start. The helper is here for trials only: secure aggregation
# protects devices only if another organisation runs it.
x-hardened: &hardened
  user: "10001:10001"
  init: true
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  tmpfs: ["/tmp:size=64m,mode=1777,noexec,nosuid,nodev"]
  restart: unless-stopped
  stop_grace_period: 60s
  pids_limit: 512
  mem_limit: 4g
  ulimits: {nofile: 65536}
  logging:
    driver: json-file
    options: {max-size: 10m, max-file: "5"}
  networks: [federation]

x-gateway: &gateway
  <<: *hardened
  image: hansa:0.9.0
  command: [gateway, --home, /var/lib/hansa, --listen, "0.0.0.0:7500"]
  environment: {HANSA_HEALTH: "127.0.0.1:7500"}
  # A device may reach any gateway, so all of them need the same secret.
  secrets: [{source: token-secret, target: /var/lib/hansa/token-secret}]

services:
  gateway-a:
    <<: *gateway
    volumes: ["gateway-a:/var/lib/hansa"]

  gateway-b:
    <<: *gateway
    volumes: ["gateway-b:/var/lib/hansa"]

  helper:
    <<: *hardened
    image: hansa:0.9.0
    command: [node, --home, /var/lib/hansa]
    environment: {HANSA_METRICS_LISTEN: "0.0.0.0:9464"}
    volumes: ["helper:/var/lib/hansa"]

  nginx:
    <<: *hardened
    image: nginx:1.28-alpine
    entrypoint: [nginx, -e, stderr, -g, "daemon off;"]
    tmpfs: ["/var/cache/nginx:size=3g,mode=1777,noexec,nosuid,nodev"]
    depends_on: [gateway-a, gateway-b]
    ports: ["443:7443"]
    volumes: ["./gateways.nginx.conf:/etc/nginx/nginx.conf:ro"]
    secrets: [devices.pem, devices.key]

secrets:
  token-secret:
    file: ./tls/token-secret
  devices.pem:
    file: ./tls/devices.pem
  devices.key:
    file: ./tls/devices.key

volumes:
  gateway-a:
  gateway-b:
  helper:
