# Three nodes on one machine, each with its own volume:
#
#     docker load -i synod-image-amd64.tar
#     docker compose up -d --wait
#     docker compose exec n1 synod status
#
# The ports need TLS and a user. To call them from this machine, fetch the cluster file:
#
#     docker compose cp n1:/etc/synod/cluster.pem .
#     SYNOD_CLUSTER_FILE=cluster.pem synod status

x-settings: &settings
  SYNOD_CLUSTER_FILE: /etc/synod/cluster.pem
  SYNOD_LISTEN_CLIENT_URLS: https://0.0.0.0:2379
  SYNOD_LISTEN_PEER_URLS: https://0.0.0.0:2380
  SYNOD_LISTEN_HTTP_URLS: https://0.0.0.0:7070
  SYNOD_INITIAL_CLUSTER: n1=https://n1:2380,n2=https://n2:2380,n3=https://n3:2380

services:
  # Creates the secret that the nodes share, at the first start.
  cluster-file:
    image: synod:latest
    command: [admin, cluster-file, --if-missing, /data/cluster.pem]
    network_mode: none
    healthcheck: { disable: true }
    volumes: ["cluster-file:/data"]

  n1:
    image: synod:latest
    restart: unless-stopped
    # Give the leader time to transfer leadership before it stops.
    stop_grace_period: 30s
    environment:
      <<: *settings
      SYNOD_NAME: n1
      SYNOD_ADVERTISE_CLIENT_URLS: https://n1:2379
      SYNOD_INITIAL_ADVERTISE_PEER_URLS: https://n1:2380
    depends_on: { cluster-file: { condition: service_completed_successfully } }
    volumes: ["n1:/data", "cluster-file:/etc/synod:ro"]
    ports: ["127.0.0.1:2379:2379"]

  n2:
    image: synod:latest
    restart: unless-stopped
    stop_grace_period: 30s
    environment:
      <<: *settings
      SYNOD_NAME: n2
      SYNOD_ADVERTISE_CLIENT_URLS: https://n2:2379
      SYNOD_INITIAL_ADVERTISE_PEER_URLS: https://n2:2380
    depends_on: { cluster-file: { condition: service_completed_successfully } }
    volumes: ["n2:/data", "cluster-file:/etc/synod:ro"]
    ports: ["127.0.0.1:22379:2379"]

  n3:
    image: synod:latest
    restart: unless-stopped
    stop_grace_period: 30s
    environment:
      <<: *settings
      SYNOD_NAME: n3
      SYNOD_ADVERTISE_CLIENT_URLS: https://n3:2379
      SYNOD_INITIAL_ADVERTISE_PEER_URLS: https://n3:2380
    depends_on: { cluster-file: { condition: service_completed_successfully } }
    volumes: ["n3:/data", "cluster-file:/etc/synod:ro"]
    ports: ["127.0.0.1:32379:2379"]

volumes:
  cluster-file:
  n1:
  n2:
  n3:
