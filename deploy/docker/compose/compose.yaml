# Simulates a three-machine cluster on one host. It keeps working if you stop any one "machine".
#   make image && docker load -i target/image/coffer.tar
#   docker-compose -p coffer -f deploy/docker/compose/compose.yaml up -d
# See docs/compose.md. The gateways listen on localhost, ports 7420, 7430 and 7440. For remote access,
# set COFFER_BIND to the listen address and COFFER_NAMES to the host's DNS names.
#
# The `secrets` volume holds all secrets. No server mounts it; each gets copies of only the secrets it needs.
version: "3.8"
x-server: &server
  image: ${COFFER_IMAGE:-localhost/coffer:0.1.0}
  user: "10001:10001"
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  restart: unless-stopped
  stop_grace_period: 40s
  # Log limits per container. The logs include audit events.
  logging: {driver: json-file, options: {max-size: 10m, max-file: "5"}}
x-copy: &copy
  <<: *server
  depends_on: [secrets]
  restart: on-failure
x-metadata: &metadata
  <<: *server
  depends_on: [member-secrets]
  command: [metadata, --config, /etc/coffer/metadata.toml, --enrol, /etc/coffer/enrol.toml, --log-json]
x-storage: &storage
  <<: *server
  depends_on: [process-secrets]
  command: [storage, --config, /etc/coffer/storage.toml, --enrol, /etc/coffer/enrol.toml, --log-json]
x-gateway: &gateway
  <<: *server
  depends_on: [process-secrets]
  command: [gateway, --config, /etc/coffer/gateway.toml, --enrol, /etc/coffer/enrol.toml, --log-json]
# Defaults for commands run in a gateway container: docker exec coffer_one-gateway_1 coffer status
x-user: &user
  HOME: /data
  COFFER_SERVER: localhost:7420
  COFFER_CA: /etc/coffer/secret/cluster/ca.pem
services:
  # Generates the secrets on the first start and exits. Later starts leave them unchanged.
  secrets:
    <<: *server
    restart: on-failure
    command: [cluster-secrets, --dir, /data/cluster]
    volumes: ["secrets:/data"]
  # These copy the secrets on every start, so that a new CA reaches all servers.
  authority-secrets:
    <<: *copy
    command: [cluster-secrets, --dir, /data/cluster, --copy-of, /etc/coffer/secret/cluster, --only, "ca.pem,ca.key,join-token,administrator/identity"]
    volumes: ["secrets:/etc/coffer/secret:ro", "authority-secrets:/data"]
  member-secrets:
    <<: *copy
    command: [cluster-secrets, --dir, /data/cluster, --copy-of, /etc/coffer/secret/cluster, --only, "ca.pem,join-token,opaque.setup"]
    volumes: ["secrets:/etc/coffer/secret:ro", "member-secrets:/data"]
  process-secrets:
    <<: *copy
    command: [cluster-secrets, --dir, /data/cluster, --copy-of, /etc/coffer/secret/cluster, --only, "ca.pem,join-token"]
    volumes: ["secrets:/etc/coffer/secret:ro", "process-secrets:/data"]
  authority:
    <<: *server
    depends_on: [authority-secrets]
    command: [authority, --config, /etc/coffer/authority.toml, --log-json]
    environment:
      COFFER_AUTHORITY__NAMES_OF__GATEWAY: "one-gateway,two-gateway,three-gateway,localhost,${COFFER_NAMES:-localhost}"
    volumes: ["./authority.toml:/etc/coffer/authority.toml:ro", "authority-secrets:/etc/coffer/secret:ro", "authority:/data"]
  one-metadata:
    <<: *metadata
    environment:
      COFFER_ENROL__NAMES: one-metadata
      COFFER_ENROL__ADDRESS: one-metadata:7421
      COFFER_METADATA__REPLACES: one-metadata:7421
    volumes: ["./metadata.toml:/etc/coffer/metadata.toml:ro", "./enrol.toml:/etc/coffer/enrol.toml:ro", "member-secrets:/etc/coffer/secret:ro", "one-metadata:/data"]
  two-metadata:
    <<: *metadata
    environment:
      COFFER_ENROL__NAMES: two-metadata
      COFFER_ENROL__ADDRESS: two-metadata:7421
      COFFER_METADATA__REPLACES: two-metadata:7421
    volumes: ["./metadata.toml:/etc/coffer/metadata.toml:ro", "./enrol.toml:/etc/coffer/enrol.toml:ro", "member-secrets:/etc/coffer/secret:ro", "two-metadata:/data"]
  three-metadata:
    <<: *metadata
    environment:
      COFFER_ENROL__NAMES: three-metadata
      COFFER_ENROL__ADDRESS: three-metadata:7421
      COFFER_METADATA__REPLACES: three-metadata:7421
    volumes: ["./metadata.toml:/etc/coffer/metadata.toml:ro", "./enrol.toml:/etc/coffer/enrol.toml:ro", "member-secrets:/etc/coffer/secret:ro", "three-metadata:/data"]
  one-storage:
    <<: *storage
    environment: {COFFER_ENROL__NAMES: one-storage, COFFER_ENROL__ADDRESS: "one-storage:7422", COFFER_ENROL__ZONE: one, COFFER_STORAGE__ADVERTISE: "one-storage:7422", COFFER_STORAGE__ZONE: one}
    volumes: ["./storage.toml:/etc/coffer/storage.toml:ro", "./enrol.toml:/etc/coffer/enrol.toml:ro", "process-secrets:/etc/coffer/secret:ro", "one-storage:/data"]
  two-storage:
    <<: *storage
    environment: {COFFER_ENROL__NAMES: two-storage, COFFER_ENROL__ADDRESS: "two-storage:7422", COFFER_ENROL__ZONE: two, COFFER_STORAGE__ADVERTISE: "two-storage:7422", COFFER_STORAGE__ZONE: two}
    volumes: ["./storage.toml:/etc/coffer/storage.toml:ro", "./enrol.toml:/etc/coffer/enrol.toml:ro", "process-secrets:/etc/coffer/secret:ro", "two-storage:/data"]
  three-storage:
    <<: *storage
    environment: {COFFER_ENROL__NAMES: three-storage, COFFER_ENROL__ADDRESS: "three-storage:7422", COFFER_ENROL__ZONE: three, COFFER_STORAGE__ADVERTISE: "three-storage:7422", COFFER_STORAGE__ZONE: three}
    volumes: ["./storage.toml:/etc/coffer/storage.toml:ro", "./enrol.toml:/etc/coffer/enrol.toml:ro", "process-secrets:/etc/coffer/secret:ro", "three-storage:/data"]
  one-gateway:
    <<: *gateway
    environment: {<<: *user, COFFER_ENROL__NAMES: "one-gateway,localhost,${COFFER_NAMES:-localhost}"}
    ports: ["${COFFER_BIND:-127.0.0.1}:7420:7420"]
    volumes: ["./gateway.toml:/etc/coffer/gateway.toml:ro", "./enrol.toml:/etc/coffer/enrol.toml:ro", "process-secrets:/etc/coffer/secret:ro", "one-gateway:/data"]
  two-gateway:
    <<: *gateway
    environment: {<<: *user, COFFER_ENROL__NAMES: "two-gateway,localhost,${COFFER_NAMES:-localhost}"}
    ports: ["${COFFER_BIND:-127.0.0.1}:7430:7420"]
    volumes: ["./gateway.toml:/etc/coffer/gateway.toml:ro", "./enrol.toml:/etc/coffer/enrol.toml:ro", "process-secrets:/etc/coffer/secret:ro", "two-gateway:/data"]
  three-gateway:
    <<: *gateway
    environment: {<<: *user, COFFER_ENROL__NAMES: "three-gateway,localhost,${COFFER_NAMES:-localhost}"}
    ports: ["${COFFER_BIND:-127.0.0.1}:7440:7420"]
    volumes: ["./gateway.toml:/etc/coffer/gateway.toml:ro", "./enrol.toml:/etc/coffer/enrol.toml:ro", "process-secrets:/etc/coffer/secret:ro", "three-gateway:/data"]
volumes: {secrets: , authority-secrets: , member-secrets: , process-secrets: , authority: , one-metadata: , two-metadata: , three-metadata: , one-storage: , two-storage: , three-storage: , one-gateway: , two-gateway: , three-gateway: }
