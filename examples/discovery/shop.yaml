# A service that the Traefik and the Prometheus of edge.yaml find. On any number of hosts, run
#   docker compose -p shop -f shop.yaml up -d

services:
  web:
    image: busybox
    # It goes on serving for a few seconds after SIGTERM, until Traefik has dropped it.
    command:
      - sh
      - -c
      - |
        mkdir -p /www && hostname > /www/index.html && echo shop_up 1 > /www/metrics
        httpd -p 8000 -h /www
        trap 'sleep 5; exit' TERM
        while :; do sleep 3600 & wait; done
    expose: ["8000"]
    healthcheck: {test: wget -q -O /dev/null 127.0.0.1:8000, interval: 1s}
    labels:
      weft.internal/discover: "true"
      traefik.enable: "true"
      traefik.http.routers.shop.rule: Host(`shop.example`)
      prometheus.io/scrape: "true"
    networks: [proxy]
    restart: unless-stopped

networks:
  proxy: {external: true}
