#!/bin/bash
# archive.sh [SYSTEM...]: tries the archive of `make release` on root file systems in which nothing
# was installed for Weft: busybox, bookworm (Debian 12) and trixie (Debian 13). On each, two hosts
# talk. On Debian, docs/getting-started.md is typed word for word, and the package is installed.
# Needs root. The kernel is that of this machine.
set -euo pipefail
# All processes, mounts and links end with these namespaces.
[ $$ = 1 ] || exec unshare --mount --pid --fork --kill-child --mount-proc "$0" "$@"
cd "$(dirname "$0")/../.."
PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
target=${CARGO_TARGET_DIR:-$PWD/target}
archive=$(ls "$target"/dist/weft-[0-9]*-"$(uname -m)".tar.gz)
systems=$target/systems
hosts=$systems/hosts
declare -A pid_of

fetch() { # SYSTEM
  local new=$systems/$1.new
  [ ! -d "$systems/$1" ] || return 0
  rm -rf "$new" && mkdir -p "$new"
  if [ "$1" = busybox ]; then
    mkdir "$new"/{bin,dev,etc,proc,root,run,sys,tmp}
    cp "$(command -v busybox)" "$new/bin/"
    chroot "$new" /bin/busybox --install -s /bin
  else
    # The page uses ip and ping. The NSS module is a decoy: a static binary must not load it.
    mmdebstrap --quiet --variant=essential \
      --include=iproute2,iputils-ping,libnss-myhostname "$1" "$new"
    echo "hosts: myhostname files dns" >"$new/etc/nsswitch.conf"
  fi
  mv "$new" "$systems/$1"
}

start() { # SYSTEM HOST: a host with its own copy of the system, and the archive in root's home
  local tree=$hosts/$1-$2
  mkdir "$tree" && mount -t tmpfs -o mode=755 tmpfs "$tree"
  cp -a "$systems/$1/." "$tree"
  cp "$archive" "$tree/root/"
  # shellcheck disable=SC2016
  pid_of[$2]=$(unshare --mount --net --uts sh -ec '
    hostname "$1"; ip link set lo up; cd "$0"
    mount -t proc proc proc; mount -t sysfs sysfs sys; mount --rbind /dev dev
    mkdir old; pivot_root . old; hash -r
    echo $$; exec sleep 3600 >/dev/null 2>&1' "$tree" "$2" &)
}

on() {
  timeout 900 nsenter --target "${pid_of[$1]}" --mount --net --uts \
    env -i PATH="$PATH" HOME=/root sh -c "cd; $2"
}

two_hosts() { # SYSTEM
  start "$1" cable
  cp tests/release/two-hosts.sh "$hosts/$1-cable/root/"
  on cable 'tar -xzf weft-*.tar.gz && ./two-hosts.sh /root/weft-*/'
}

# Types a command until it succeeds and prints what the page shows. Numbers and spaces may differ,
# and … stands for anything.
plain() { sed -E 's/[0-9.]+/0/g; s/ +//g'; }

typed() { # HOST COMMAND SHOWN
  local command=$2 input='' output line
  if [[ $command =~ ^ssh\ ([a-z0-9]+)\ (.*)\ \|\ (.*) ]]; then # no SSH runs between the hosts
    input=$(on "${BASH_REMATCH[1]}" "${BASH_REMATCH[2]}" </dev/null) || return 1
    command=${BASH_REMATCH[3]}
  fi
  on "$1" "exec bash -c ${command@Q}" >"$hosts/output" 2>&1 <<<"$input" || return 1
  output=$(plain <"$hosts/output")
  while read -r line; do [[ $output = *${line//…/*}* ]] || return 1; done < <(plain <<<"$3")
}

first_steps() { # SYSTEM
  local number count=0 end host command shown
  on cable 'ip link add switch up type bridge'
  for number in 1 2 3; do
    start "$1" "host$number"
    on cable \
      "ip link add port$number up master switch type veth peer eth0 netns ${pid_of[host$number]}"
    on "host$number" "ip address add 192.0.2.$number/24 dev eth0 && ip link set eth0 up"
  done
  while IFS=$'\t' read -r host command shown; do
    end=$((SECONDS + 60)) count=$((count + 1))
    until typed "$host" "$command" "${shown//$'\t'/$'\n'}"; do
      [ "$SECONDS" -lt "$end" ] ||
        { echo "FAILED  $host # $command" && cat "$hosts/output" && exit 1; }
      sleep 1
    done
  done < <(awk '/^```/ { inside = $0 == "```console"; next }
    inside && sub(/^each # /, "") {
      for (n = 1; n <= 3; n++) printf "%shost%d\t%s", (count++ ? "\n" : ""), n, $0
      next
    }
    inside && /^host[0-9] # / { sub(/ # /, "\t"); printf "%s%s", (count++ ? "\n" : ""), $0; next }
    inside { printf "\t%s", $0 }
    END { print "" }' docs/getting-started.md)
  [ "$count" -gt 10 ]
  echo "ok      all $count commands of the first steps"
}

package() { # SYSTEM
  cp "$target"/dist/weft_*_"$(dpkg --print-architecture)".deb "$hosts/$1-cable/root/"
  on cable 'dpkg --install weft_*.deb && weft version && dpkg --purge weft' >/dev/null
  echo "ok      the package installs without any other"
}

mkdir -p "$hosts" && mount -t tmpfs tmpfs "$hosts"
[ $# -gt 0 ] || set -- busybox bookworm trixie
for system; do
  echo "$system"
  fetch "$system"
  two_hosts "$system"
  [ "$system" != busybox ] || continue
  first_steps "$system"
  package "$system"
done
