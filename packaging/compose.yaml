# A hub, two nodes and a console on one machine, each with its home (settings and keys) in its own volume. The hub's first
# start creates the federation. The others must then join it: docs/deploy/containers.md has the commands.
name: hansa

x-party: &party
  image: hansa:0.9.0
  user: "10001:10001"
  init: true
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  tmpfs: ["/tmp:size=64m,mode=1777,noexec,nosuid,nodev"]
  environment: &environment
    HANSA_METRICS_LISTEN: "0.0.0.0:9464" # for the health check; the port is not published
  restart: unless-stopped
  # Longer than the drain timeout, so that a running step is saved.
  stop_grace_period: 60s
  pids_limit: 512
  mem_limit: 4g
  # A PyTorch DataLoader's workers pass their batches through /dev/shm, for which Docker's default is only 64 MB.
  shm_size: 2g
  logging:
    driver: json-file
    options: {max-size: 10m, max-file: "5"}

services:
  hub:
    <<: *party
    build:
      context: ..
      dockerfile: packaging/Dockerfile
    command: [hub, --home, /var/lib/hansa]
    environment:
      <<: *environment
      HANSA_HUB_LISTEN: "0.0.0.0:7400"
      # These apply only to an empty volume.
      HANSA_INIT_FEDERATION: ${HANSA_INIT_FEDERATION:-hansa}
      HANSA_INIT_OPERATOR: ${HANSA_INIT_OPERATOR:-operator}
      HANSA_INIT_ADDRESS: ${HANSA_INIT_ADDRESS:-hub:7400}
    ports: ["7400:7400"]
    volumes: ["hub:/var/lib/hansa"]
    networks: [federation]

  hospital-a:
    <<: *party
    command: [node, --home, /var/lib/hansa]
    volumes: ["hospital-a:/var/lib/hansa", "./data/hospital-a:/data:ro"]
    networks: [federation]

  hospital-b:
    <<: *party
    command: [node, --home, /var/lib/hansa]
    volumes: ["hospital-b:/var/lib/hansa", "./data/hospital-b:/data:ro"]
    networks: [federation]

  # The web console, enrolled as an observer. `docker compose logs console` prints its login link.
  console:
    <<: *party
    command:
      - console
      - --home=/var/lib/hansa
      - --listen=0.0.0.0:8443
      - --address=localhost:8443
      - --certificate=/run/secrets/console.pem
      - --key=/run/secrets/console.key
    ports: ["8443:8443"]
    volumes: ["console:/var/lib/hansa"]
    secrets: [console.pem, console.key]
    healthcheck:
      test: [CMD, python, -c, "import socket; socket.create_connection(('127.0.0.1', 8443), 4)"]
    networks: [federation]

secrets:
  console.pem:
    file: ./tls/console.pem
  console.key:
    file: ./tls/console.key

volumes:
  console:
  hub:
  hospital-a:
  hospital-b:

networks:
  federation:
