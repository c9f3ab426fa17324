#!/bin/sh
# two-hosts.sh DIR: two hosts with a container each, which ping each other over every datapath.
# Needs only busybox and the binaries in DIR. The caller provides a disposable root file system and
# namespaces.
set -eu
PATH=$1:$PATH

eventually() { # COMMAND...
  end=$(($(date +%s) + 180))
  until "$@" >/tmp/output 2>&1; do
    if [ "$(date +%s)" -gt "$end" ]; then
      echo "FAILED  $*"
      tail -n 20 /tmp/output "$dir"/*.log
      exit 1
    fi
    sleep 1
  done
}

namespace() { # prints the pid of a process in a new network namespace
  unshare -n sh -c 'ip link set lo up; echo $$; exec sleep 3600 >/dev/null 2>&1' &
}

on() { # PID COMMAND...
  pid=$1 && shift
  WEFT_SOCKET=$dir/$pid/socket nsenter -t "$pid" -n -- "$@"
}

launch() { # PID FLAG...
  pid=$1 && shift
  on "$pid" weft launch --nickname "host$pid" --state-dir "$dir/$pid" "$@" >"$dir/$pid.log" 2>&1 &
  eventually on "$pid" weft status
}

uses_datapath() { on "$host1" weft ping "$address" | grep "over $1"; }

talk() { # DATAPATH FLAG...
  datapath=$1 && shift
  dir=$(mktemp -d) host1=$(namespace) host2=$(namespace) web=$(namespace) db=$(namespace)
  on "$host1" sh -ec "ip link add type veth; ip link set veth1 netns $host2"
  on "$host1" sh -ec 'ip address add 192.0.2.1/24 dev veth0; ip link set veth0 up'
  on "$host2" sh -ec 'ip address add 192.0.2.2/24 dev veth1; ip link set veth1 up'
  launch "$host1" "$@"
  launch "$host2" "$@" first.example
  eventually on "$host1" weft attach "/proc/$web/ns/net" --name web
  eventually on "$host2" weft attach "/proc/$db/ns/net" --name db
  address=$(sed -n 's#^\(10\.[0-9.]*\)/.*#\1#p' /tmp/output)
  eventually uses_datapath "$datapath"
  eventually on "$web" ping -c 1 -W 5 -s 4000 "$address"
  if for router in $(pidof weft); do cat "/proc/$router/maps"; done | grep '\.so'; then
    echo "FAILED  a router has loaded a library of the host"
    exit 1
  fi
  eventually on "$host2" weft reset --force
  eventually on "$host1" weft reset --force
  kill "$host1" "$host2" "$web" "$db"
  echo "ok      $(uname -m): two containers talk over $datapath $*"
}

echo "192.0.2.1 first.example" >>/etc/hosts
(umask 077 && weft secret generate >/tmp/secret)
weft-docker --help >/dev/null
weft connectivity-test --help >/dev/null
echo '{"cniVersion":"1.0.0"}' | CNI_COMMAND=VERSION weft-net | grep -q supportedVersions
talk fastpath --secret-file none
talk sleeve --secret-file /tmp/secret
talk sleeve --secret-file /tmp/secret --capture pcap
