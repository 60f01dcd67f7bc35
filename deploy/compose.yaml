# Three stores on one machine. From the root of the repository:
#     docker build -f deploy/Dockerfile -t pontoon . && docker-compose -f deploy/compose.yaml up
# Clients: 127.0.0.1:2379, 127.0.0.1:22379, 127.0.0.1:32379. Metrics: the same, two higher.
# For local use: there is no TLS and no login. The ports are published on the loopback address only, and the peer port not at all.
version: "3.8"

x-store: &store
  image: pontoon
  restart: on-failure
  stop_grace_period: 30s
  # Web pages in a browser on this machine can reach the loopback address too.
  environment:
    PONTOON_CORS: none
    PONTOON_HOST_WHITELIST: "127.0.0.1,localhost,*.localhost,n1,n2,n3"
  # Each client connection is an open file.
  ulimits: { nofile: { soft: 65536, hard: 65536 } }

services:
  n1:
    <<: *store
    command:
      - serve
      - --name=n1
      - --advertise-client=n1:2379
      - --advertise-peer=n1:2380
      - --initial-cluster=n1=n1:2380,n2=n2:2380,n3=n3:2380
      - --cluster-token=compose
    ports: ["127.0.0.1:2379:2379", "127.0.0.1:2381:2381"]
    volumes: ["n1:/data"]
  n2:
    <<: *store
    command:
      - serve
      - --name=n2
      - --advertise-client=n2:2379
      - --advertise-peer=n2:2380
      - --initial-cluster=n1=n1:2380,n2=n2:2380,n3=n3:2380
      - --cluster-token=compose
    ports: ["127.0.0.1:22379:2379", "127.0.0.1:22381:2381"]
    volumes: ["n2:/data"]
  n3:
    <<: *store
    command:
      - serve
      - --name=n3
      - --advertise-client=n3:2379
      - --advertise-peer=n3:2380
      - --initial-cluster=n1=n1:2380,n2=n2:2380,n3=n3:2380
      - --cluster-token=compose
    ports: ["127.0.0.1:32379:2379", "127.0.0.1:32381:2381"]
    volumes: ["n3:/data"]

volumes:
  n1:
  n2:
  n3:
