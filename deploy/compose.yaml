# Three stores on one machine, with mutual TLS, an admin and closed keyspaces. In this directory:
#     docker compose up -d
#     docker compose exec n1 /pontoon status
# docs/src/containers.md shows how to connect clients, add a backup, replace a lost volume and upgrade.
# Clients: 127.0.0.1:2379, 127.0.0.1:22379, 127.0.0.1:32379. Metrics: the same, two higher. Both need a certificate.
# The ports are published on the loopback address only, and the peer port not at all.

x-image: &image
  image: ${PONTOON_IMAGE:-pontoon}
  # The service `init` builds the image. No registry has it.
  pull_policy: never
  logging: { driver: json-file, options: { max-size: 20m, max-file: "5" } }

x-store: &store
  <<: *image
  depends_on:
    init: { condition: service_completed_successfully }
  # After any crash, and after a reboot.
  restart: unless-stopped
  stop_grace_period: 30s
  command:
    - serve
    - --config=/etc/pontoon/pontoon.toml
    # The configuration files of release 0.4 lack this setting.
    - --metrics-client-ca=/etc/pontoon/ca.pem
    # The backup's key has one copy. A cluster without a backup does not read it.
    - --encryption-key=/admin/backup.key
    # A store with an empty volume replaces its predecessor.
    - --initial-cluster-state=auto
  environment:
    # Commands in `docker compose exec` log in as the admin.
    PONTOON_CONFIG: /admin/pontoon.toml
  healthcheck:
    test: [CMD, /pontoon, probe, --readyz, --timeout=3s]
    interval: 2s
    start_period: 2m

# Only these containers get the keys of the CAs.
x-issuer: &issuer
  <<: *image
  # New volumes belong to root.
  user: "0:0"
  environment:
    PONTOON_OUT_DIR: /cluster
    PONTOON_CHOWN: "65532:65532"
  network_mode: none
  healthcheck: { disable: true }
  volumes:
    - ca:/cluster/ca
    - admin:/cluster/admin
    - n1-config:/cluster/stores/n1
    - n2-config:/cluster/stores/n2
    - n3-config:/cluster/stores/n3

services:
  # Issues the certificates at the first start.
  init:
    <<: *issuer
    build: { context: .., dockerfile: deploy/Dockerfile, target: server }
    command: init n1=n1 n2=n2 n3=n3 --san 127.0.0.1,localhost --if-missing
  # Renews them after two thirds of their lifetime.
  renew:
    <<: *issuer
    depends_on:
      init: { condition: service_completed_successfully }
    restart: unless-stopped
    command: [init, --keep-renewing]
  n1:
    <<: *store
    ports: ["127.0.0.1:2379:2379", "127.0.0.1:2381:2381"]
    volumes: ["n1-data:/data", "n1-config:/etc/pontoon:ro", "admin:/admin:ro"]
  n2:
    <<: *store
    ports: ["127.0.0.1:22379:2379", "127.0.0.1:22381:2381"]
    volumes: ["n2-data:/data", "n2-config:/etc/pontoon:ro", "admin:/admin:ro"]
  n3:
    <<: *store
    ports: ["127.0.0.1:32379:2379", "127.0.0.1:32381:2381"]
    volumes: ["n3-data:/data", "n3-config:/etc/pontoon:ro", "admin:/admin:ro"]

volumes:
  ca:
  admin:
  n1-config:
  n2-config:
  n3-config:
  n1-data:
  n2-data:
  n3-data:
