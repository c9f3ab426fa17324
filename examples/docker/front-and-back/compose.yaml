# A file for one machine, which knows nothing of Weft. compose.override.yaml puts it on several.
# On each host, add `SERVICE: {scale: 0}` to its `services` for those that run elsewhere, and run:
#   docker compose -p shop up --detach

x-service: &service
  image: busybox
  command: sh -c 'mkdir -p /www && hostname > /www/index.html && exec httpd -f -h /www'

services:
  proxy: {<<: *service, hostname: proxy, networks: [front], ports: ["8080:80"]}
  app: {<<: *service, hostname: app, networks: [front, back, jail]}
  db: {<<: *service, hostname: db, networks: [back]}
  sandbox: {<<: *service, hostname: sandbox, networks: [jail]}

networks:
  front:
  back:
  jail: {internal: true}
