# Three datacenters with one node each. Each datacenter has its own network, and a WAN connects them. compose/README.md
# describes how to use this file. A node is called NAME.lan inside its datacenter and NAME on the WAN. The WAN has no
# route to the outside. Both docker-compose 1.29 and `docker compose` accept version 3.3.
version: "3.3"

x-node: &node
  image: ${MERIDIAN_IMAGE:-meridian}
  user: "10001:10001"
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  restart: unless-stopped
  stop_grace_period: 20s
  depends_on: [init]

services:
  # Creates the cluster's configurations, certificates and keys once, and gives each node only its own files. It runs as
  # root, because new volumes belong to root. It has no network and exits when the files are written.
  init:
    image: ${MERIDIAN_IMAGE:-meridian}
    user: "0:0"
    read_only: true
    cap_drop: [ALL]
    cap_add: [CHOWN, DAC_OVERRIDE]
    security_opt: ["no-new-privileges:true"]
    entrypoint: ["/bin/sh", "-euc"]
    command:
      - |
        test -e /cluster/ready.json ||
          meridian init --dir /cluster --name compose --datacenters 3 --nodes 1 --racks 1 \
            --address '{node}.lan' --wan-address '{node}' --public-address 127.0.0.1
        for home in /cluster/dc-*/dc-*; do
          own=/nodes/$${home##*/}
          test ! -e "$$own/ready.json" || continue
          cp -r "$$home/." "$$own"
          # A node can't delete this mark in its read-only volume, and would still have it after the loss of its data.
          rm -f "$$own/new-datacenter"
          cp /cluster/ready.json "$$own/ready.partial"
          chown -R 10001:10001 "$$own"
          mv "$$own/ready.partial" "$$own/ready.json"
        done
    network_mode: none
    healthcheck:
      disable: true
    volumes:
      - cluster:/cluster
      - dc-a-1-config:/nodes/dc-a-1
      - dc-b-1-config:/nodes/dc-b-1
      - dc-c-1-config:/nodes/dc-c-1

  dc-a-1:
    <<: *node
    container_name: dc-a-1
    hostname: dc-a-1
    entrypoint: ["/bin/sh", "-c"]
    command:
      # The first start waits for what init writes.
      - "until test -e /cluster/ready.json; do sleep 0.2; done; exec meridian node --config /cluster/node.toml"
    environment:
      MERIDIAN_ENDPOINT: http://127.0.0.1:9001
      MERIDIAN_READY_FILE: /cluster/ready.json
    ports:
      - "${MERIDIAN_PUBLISH:-127.0.0.1}:9000:9000"
      - "${MERIDIAN_PUBLISH:-127.0.0.1}:9001:9001"
    networks:
      dc-a:
        aliases: [dc-a-1.lan]
      wan:
    volumes:
      - dc-a-1-config:/cluster:ro
      - dc-a-1:/data

  dc-b-1:
    <<: *node
    container_name: dc-b-1
    hostname: dc-b-1
    entrypoint: ["/bin/sh", "-c"]
    command:
      # The first start waits for what init writes.
      - "until test -e /cluster/ready.json; do sleep 0.2; done; exec meridian node --config /cluster/node.toml"
    environment:
      MERIDIAN_ENDPOINT: http://127.0.0.1:9101
      MERIDIAN_READY_FILE: /cluster/ready.json
    ports:
      - "${MERIDIAN_PUBLISH:-127.0.0.1}:9100:9100"
      - "${MERIDIAN_PUBLISH:-127.0.0.1}:9101:9101"
    networks:
      dc-b:
        aliases: [dc-b-1.lan]
      wan:
    volumes:
      - dc-b-1-config:/cluster:ro
      - dc-b-1:/data

  dc-c-1:
    <<: *node
    container_name: dc-c-1
    hostname: dc-c-1
    entrypoint: ["/bin/sh", "-c"]
    command:
      # The first start waits for what init writes.
      - "until test -e /cluster/ready.json; do sleep 0.2; done; exec meridian node --config /cluster/node.toml"
    environment:
      MERIDIAN_ENDPOINT: http://127.0.0.1:9201
      MERIDIAN_READY_FILE: /cluster/ready.json
    ports:
      - "${MERIDIAN_PUBLISH:-127.0.0.1}:9200:9200"
      - "${MERIDIAN_PUBLISH:-127.0.0.1}:9201:9201"
    networks:
      dc-c:
        aliases: [dc-c-1.lan]
      wan:
    volumes:
      - dc-c-1-config:/cluster:ro
      - dc-c-1:/data

  # Scrapes every node: docker-compose --profile prometheus up -d, then http://127.0.0.1:9090.
  prometheus:
    image: ${PROMETHEUS_IMAGE:-prom/prometheus}
    profiles: [prometheus]
    command: ["--config.file=/etc/prometheus/prometheus.yml"]
    ports:
      - "${MERIDIAN_PUBLISH:-127.0.0.1}:9090:9090"
    networks: [dc-a, dc-b, dc-c]
    volumes:
      - ./prometheus-scrape.yml:/etc/prometheus/prometheus.yml:ro

networks:
  dc-a:
  dc-b:
  dc-c:
  wan:
    name: meridian-wan
    internal: true

volumes:
  cluster:
  dc-a-1:
  dc-a-1-config:
  dc-b-1:
  dc-b-1-config:
  dc-c-1:
  dc-c-1-config:
