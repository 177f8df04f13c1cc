# A standby hub for failover, with the hubs' state in PostgreSQL:
#   docker compose --file compose.yaml --file compose.postgresql.yaml up
# Both hubs mount the volume `hub`. The name hub resolves to both; their host ports are 7400 and 7401. Before the first start, run
#   docker compose run --rm -T --entrypoint tee hub hub.toml <hub.toml
# with this file:
#   address = "hub:7400"
#   [store]
#   url = "postgresql://hansa@database/hansa"
# database.env sets POSTGRES_PASSWORD and PGPASSWORD to the same password; make it readable only by you.
services:
  database:
    image: postgres:17
    environment: {POSTGRES_USER: hansa, POSTGRES_INITDB_ARGS: --data-checksums}
    env_file: [./database.env]
    volumes: ["database:/var/lib/postgresql/data"]
    networks: [store]
    restart: unless-stopped
    security_opt: ["no-new-privileges:true"]

  hub: &hub
    env_file: [./database.env]
    networks: [federation, store]

  hub-b:
    <<: *hub
    image: hansa:0.9.0
    user: "10001:10001"
    init: true
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    tmpfs: ["/tmp:size=64m,mode=1777,noexec,nosuid,nodev"]
    restart: unless-stopped
    stop_grace_period: 60s
    command: [hub, --home, /var/lib/hansa]
    environment: {HANSA_METRICS_LISTEN: "0.0.0.0:9464", HANSA_HUB_LISTEN: "0.0.0.0:7400"}
    ports: ["7401:7400"]
    volumes: ["hub:/var/lib/hansa"]
    networks:
      federation: {aliases: [hub]}
      store:

volumes:
  database:

networks:
  store:
    internal: true
