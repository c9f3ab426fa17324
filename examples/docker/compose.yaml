# Two services on two hosts that find each other by DNS name. Copy this file to both hosts. On one,
# run
#   docker compose -p shop up web
# and on the other
#   docker compose -p shop up visitor
# Each host needs Docker, and `weft init` or `weft join`: see docs/docker.md.
# Then `weft policy apply policy.yaml`, on either host, admits only the visitor.

services:
  web:
    image: busybox
    command: sh -c 'mkdir -p /www && echo "hello from $$(hostname)" > /www/index.html && exec httpd -f -h /www'
    restart: unless-stopped
    labels: {app: web, port.weft.internal/http: "80"} # for policy.yaml

  visitor:
    image: busybox
    command: sh -c 'while sleep 1; do timeout 3 wget -q -O - http://web; done'
    restart: unless-stopped

networks:
  default: {driver: weft, ipam: {driver: weft}}
