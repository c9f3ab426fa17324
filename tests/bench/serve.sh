#!/bin/sh
# serve.sh: runs nginx, Redis and PostgreSQL, as PID 1 of namespaces that end with it.
set -eu
mount -t tmpfs tmpfs /tmp
mount -t tmpfs tmpfs /dev/shm
cd /tmp

head -c 800 /dev/urandom >small
head -c 1M /dev/urandom >large
cat >nginx.conf <<CONF
daemon off;
master_process off;
pid /tmp/nginx.pid;
events {}
http {
  access_log off;
  sendfile on;
  tcp_nopush on;
  $(printf '%s_temp_path /tmp/nginx; ' client_body fastcgi proxy scgi uwsgi)
  server { root /tmp; }
}
CONF
nginx -e stderr -c /tmp/nginx.conf &

redis-server --protected-mode no --save '' &

as_nobody() { setpriv --reuid=65534 --regid=65534 --clear-groups "$@"; }
as_nobody initdb --no-sync --no-locale --username=root database
echo 'host all all all trust' >database/pg_hba.conf
as_nobody postgres -D database -h '*' -k /tmp --autovacuum=off
