# Three nodes and a Redis on one machine:
#
#   docker-compose -f docker/docker-compose.yml up -d      (or: docker compose -f …)
#   docker exec distributed-sync-node1 coterie member wait --timeout 120
#   curl http://localhost:8001/health
#   docker-compose -f docker/docker-compose.yml down       (-v also deletes the data)
#
# Python on this machine:  coterie.Client("tcp://localhost:7001,tcp://localhost:7002,tcp://localhost:7003")
# Python in a container of the network "coterie": the same with node1:7001, node2:7002, node3:7003.
#
# Without a registry: run docker/make-base, docker/make-wheelhouse 3.11, and
#   export COTERIE_BASE=coterie-base:bookworm COTERIE_REDIS=coterie-redis:7

x-node: &node
  image: coterie:latest
  pull_policy: never
  # No policy exempts an exit code, so a removed node restarts until you remove its container. It
  # cannot rejoin by itself, because it has COTERIE_PEERS and not COTERIE_JOIN.
  restart: unless-stopped
  init: true
  mem_limit: 2g
  # node1 builds the image, so Compose 1 must handle it first. With a build for each node, later
  # versions would write the same tag in parallel, which can fail.
  depends_on: [redis, node1]
  networks:
    coterie: {}

x-environment: &environment
  COTERIE_PEERS: "node1=node1:7001,node2=node2:7002,node3=node3:7003"
  # Peers and published ports need the node to listen on all addresses. There is no authentication,
  # so anyone who reaches these ports controls the node. Keep them published on 127.0.0.1 only, or
  # put a firewall in front.
  COTERIE_INSECURE: "yes"
  COTERIE_BIND: "0.0.0.0"
  COTERIE_HTTP_LISTEN: "0.0.0.0"
  COTERIE_HTTP_HOSTS: "node1,node2,node3"
  # A new cluster keeps its cache values in Redis. Existing volumes keep their store.
  COTERIE_INITIAL_STORE: "redis://redis:6379/0"
  COTERIE_STORE: "${COTERIE_STORE:-}"
  # For the command line within a container: docker exec distributed-sync-node1 coterie status
  COTERIE_ENDPOINTS: "tcp://node1:7001,tcp://node2:7002,tcp://node3:7003"

services:
  node1:
    <<: *node
    depends_on: [redis]
    build:
      context: ..
      dockerfile: docker/Dockerfile
      args:
        BASE: "${COTERIE_BASE:-python:3.14-slim}"
    container_name: distributed-sync-node1
    environment:
      <<: *environment
      COTERIE_NAME: node1
      # The address for clients on the host. Clients in containers use their configured endpoints.
      COTERIE_ADVERTISE: "localhost:7001"
      COTERIE_HTTP_PORT: "8001"
    ports: ["127.0.0.1:7001:7001", "127.0.0.1:7201:7201", "127.0.0.1:8001:8001"]
    volumes: ["node1-data:/data"]

  node2:
    <<: *node
    container_name: distributed-sync-node2
    environment:
      <<: *environment
      COTERIE_NAME: node2
      COTERIE_ADVERTISE: "localhost:7002"
      COTERIE_HTTP_PORT: "8002"
    ports: ["127.0.0.1:7002:7002", "127.0.0.1:7202:7202", "127.0.0.1:8002:8002"]
    volumes: ["node2-data:/data"]

  node3:
    <<: *node
    container_name: distributed-sync-node3
    environment:
      <<: *environment
      COTERIE_NAME: node3
      COTERIE_ADVERTISE: "localhost:7003"
      COTERIE_HTTP_PORT: "8003"
    ports: ["127.0.0.1:7003:7003", "127.0.0.1:7203:7203", "127.0.0.1:8003:8003"]
    volumes: ["node3-data:/data"]

  redis:
    image: "${COTERIE_REDIS:-redis:7}"
    container_name: distributed-sync-redis
    restart: unless-stopped
    # Protected mode refuses other containers. Redis has no password, so do not publish its port.
    command: redis-server --appendonly yes --appendfsync always --protected-mode no
    healthcheck:
      # A write that changes nothing, at the address that the nodes use. -e fails on an error reply.
      test: ["CMD", "redis-cli", "-e", "-h", "redis", "set", "healthcheck", "1", "xx"]
      interval: 5s
      timeout: 3s
      retries: 3
    volumes: ["redis-data:/data"]
    networks:
      coterie: {}

networks:
  coterie:
    name: coterie
    driver: bridge

volumes:
  node1-data:
  node2-data:
  node3-data:
  redis-data:
