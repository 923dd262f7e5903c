# A cluster on one host: RPCNET_SECRET=... docker compose -f deploy/compose.yml up --scale node=3
# For the HTTP gateway, name your services after --expose, set RPCNET_GATEWAY_TOKEN, and pass --profile gateway.
# For stored values, set POSTGRES_PASSWORD, and pass --profile store.
services:
  node:
    build: &build {context: .., dockerfile: deploy/Dockerfile}
    command: [agent, --drain-timeout, "30"]
    environment:
      <<: &cluster
        RPCNET_SECRET: ${RPCNET_SECRET:?create one, see docs/security.md}
        RPCNET_SEEDS: dns://node:7946 # the addresses of all containers of this service
      RPCNET_STORE: postgresql://rpcnet@store/rpcnet # only a node with stored values connects to it
      PGPASSWORD: ${POSTGRES_PASSWORD:-}
    depends_on: # so the store stops last, and the running calls can still commit
      store: {condition: service_healthy, required: false}
    stop_grace_period: 60s # a stop can take 20 s longer than --drain-timeout
    restart: unless-stopped

  gateway:
    profiles: [gateway]
    build: *build
    command: [gateway, --expose, Shop, --bind, "0.0.0.0:8080", --drain-timeout, "30"]
    environment:
      <<: *cluster
      RPCNET_GATEWAY_TOKEN: # from your environment; the gateway does not start without it
    ports: ["127.0.0.1:8080:8080"] # plain HTTP, so only for this host
    depends_on: [node] # so it stops first, and its running requests still have their nodes
    healthcheck: # the image's own check asks a node
      test: [CMD, python, -c, "import urllib.request as web; web.urlopen('http://127.0.0.1:8080/readyz')"]
      interval: 30s
      timeout: 10s
      start_period: 30s
    stop_grace_period: 60s # a stop can take 20 s longer than --drain-timeout
    restart: unless-stopped

  store:
    profiles: [store]
    image: postgres:18 # a newer major version cannot read the volume; move the data with a backup
    environment:
      POSTGRES_USER: rpcnet # also the name of the database
      POSTGRES_PASSWORD: # from your environment; the first start needs it, and keeps it in the volume
    volumes: ["store:/var/lib/postgresql"] # `down` keeps the stored values, and `down --volumes` DELETES them
    healthcheck: # over TCP, because the temporary server of the first start only has a Unix socket
      test: [CMD, pg_isready, --host, 127.0.0.1, --username, rpcnet]
      interval: 5s
      start_period: 60s
    stop_grace_period: 60s # for the last checkpoint
    restart: unless-stopped

volumes:
  store:
