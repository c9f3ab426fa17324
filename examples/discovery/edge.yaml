# Traefik and Prometheus for the containers of all hosts: see docs/discovery.md. On every host, run
#   docker network create -d weft --ipam-driver weft proxy
# and then on one
#   docker compose -p edge -f edge.yaml up -d

services:
  traefik:
    image: traefik:v3.7
    command:
      - --entrypoints.web.address=:80
      - --providers.docker.endpoint=unix:///run/weft/docker.sock
      - --providers.docker.exposedbydefault=false
      - --providers.docker.network=proxy
    volumes: ["/run/weft/discovery:/run/weft:ro"]
    networks: [proxy]
    restart: unless-stopped

  prometheus:
    image: prom/prometheus
    volumes:
      - /run/weft/discovery:/run/weft:ro
      - ./prometheus.yaml:/etc/prometheus/prometheus.yml:ro
    networks: [proxy]
    restart: unless-stopped

networks:
  proxy: {external: true}
