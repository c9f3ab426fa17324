# shellcheck shell=bash
# Hosts in namespaces, which boot their own systemd on this machine's kernel, and their networks.
# The caller has its own mount, PID and cgroup namespaces, and sets $systems to a cache directory.
hosts=${systems:?}/hosts
declare -A pid_of

mkdir -p "$hosts" /run/netns
mount -t tmpfs tmpfs "$hosts"
mount -t tmpfs tmpfs /run/netns
# systemd and Docker need no controllers, so version 2 also works where the machine uses version 1.
mount --mkdir -t cgroup2 cgroup2 "$hosts/cgroup"
cgroup=$(mktemp -d "$hosts/cgroup/weft-XXXXXX")
trap 'power_off; rmdir "$cgroup"' EXIT

# Sets $image to the root file system of busybox, or of a Debian release with further packages.
# With --installed, it also has Debian's base system and all recommended packages.
use_system() { # [--installed] SYSTEM [PACKAGE...]
  local options=(--variant=essential)
  if [ "$1" = --installed ]; then
    options=(--variant=important --aptopt='APT::Install-Recommends "true"')
    shift
  fi
  # The pages use ip, ping and ssh.
  local packages="systemd-sysv dbus iproute2 iputils-ping openssh-server ${*:2}"
  image=$systems/$1-$(cksum <<<"${options[*]} $packages" | cut -d' ' -f1)
  [ ! -d "$image" ] || return 0
  local new=$image.new
  rm -rf "$new"
  if [ "$1" = busybox ]; then
    mkdir -p "$new"/{bin,dev,etc,proc,root,run,sbin,sys,tmp}
    cp "$(command -v busybox)" "$new/bin/"
    chroot "$new" /bin/busybox --install -s /bin
    install /dev/stdin "$new/sbin/init" <<<$'#!/bin/sh\nsleep 3600 & wait'
  else
    mmdebstrap --quiet "${options[@]}" --include="$packages" "$1" "$new"
    # tests/README.md lists every change to a host. Make none that a user would not make.
    truncate --size=0 "$new/etc/machine-id"
    [ -L "$new/etc/resolv.conf" ] || truncate --size=0 "$new/etc/resolv.conf"
    chroot "$new" sh -ec 'mkdir -p /root/.ssh; cd /root/.ssh
      ssh-keygen -q -t ed25519 -N "" -f id_ed25519
      cp id_ed25519.pub authorized_keys
      echo "* $(cat /etc/ssh/ssh_host_ed25519_key.pub)" >known_hosts
      echo "UsePAM no" >/etc/ssh/sshd_config.d/no-audit.conf'
  fi
  mv "$new" "$image"
}

# Becomes PID 1 of a host. What the host shares with this machine is read-only or out of its reach.
init() { # DIRECTORY
  local pid
  read -r pid _ </proc/self/stat
  cd "$1" || exit
  mount -t proc proc proc
  mount --bind proc/sys/net proc/sys/net
  mount --rbind proc/sys proc/sys
  mount -o remount,bind,ro proc/sys
  mount -t sysfs -o ro sysfs sys
  mount -t cgroup2 cgroup2 sys/fs/cgroup
  mount -t tmpfs -o mode=755 tmpfs dev
  cp -a /dev/{null,zero,full,random,urandom,tty} dev/
  mount --mkdir -t devpts -o ptmxmode=666 devpts dev/pts
  ln -s pts/ptmx dev/ptmx
  mkdir -p old
  pivot_root . old
  hash -r
  umount -l old
  mount --make-rshared /
  echo "$pid"
  exec env -i container=other /sbin/init &>/dev/null
}

boot() { # HOST: starts a copy of $image
  local dir=$hosts/running/$1
  mkdir -p "$dir"/{changes,work,root} "$cgroup/$1"
  mount -t overlay -o "lowerdir=$image,upperdir=$dir/changes,workdir=$dir/work" overlay "$dir/root"
  echo "$1" >"$dir/root/etc/hostname"
  cp "$hosts/running/names" "$dir/root/etc/hosts"
  power_on "$1"
}

# The network namespace stays, so this deletes the bridge.
reboot() { # HOST
  end_processes "$cgroup/$1"
  ip -n "$1" link delete weft
  rmdir "$cgroup/$1" && mkdir "$cgroup/$1"
  power_on "$1"
}

end_processes() { # CGROUP
  echo 1 >"$1/cgroup.kill"
  while grep -q 'populated 1' "$1/cgroup.events"; do sleep 0.1; done
  find "$1" -mindepth 1 -type d -delete
}

power_on() { # HOST
  local dir=$hosts/running/$1
  pid_of[$1]=$(head -n 1 <(
    echo 0 >"$cgroup/$1/cgroup.procs"
    exec nsenter --net="/run/netns/$1" unshare --mount --uts --ipc --cgroup --pid --fork \
      setpriv --bounding-set=-sys_module,-sys_time,-sys_rawio,-syslog,-audit_control,-audit_read \
      bash -ec "$(declare -f init); init ${dir@Q}/root"
  ))
  [ -d "$image/etc/systemd" ] || return 0
  on "$1" 'until [ -S /run/dbus/system_bus_socket ]; do sleep 0.1; done
    systemctl --quiet is-system-running --wait || { systemctl --failed; exit 1; }'
}

on() { # HOST COMMAND
  timeout --foreground 300 nsenter --target "${pid_of[$1]}" --all \
    env -i PATH="$PATH" HOME=/root sh -ec "cd; $2"
}

copy() { cp "${@:2}" "$hosts/running/$1/root/root/"; } # HOST FILE...: into root's home

# Removes all hosts and networks.
power_off() {
  end_processes "$cgroup"
  ip -all netns delete
  if mountpoint -q "$hosts/running"; then umount --lazy "$hosts/running"; fi
  pid_of=()
}

start_over() {
  power_off
  mount --mkdir -t tmpfs tmpfs "$hosts/running"
  name 127.0.0.1 localhost
  ip netns add switches
}

name() { echo "$*" >>"$hosts/running/names"; } # ADDRESS NAME...: for the hosts that boot later

plug() { # HOST INTERFACE SWITCH ADDRESS [MTU]: creates the namespace and the switch if needed
  [ -e "/run/netns/$1" ] || ip netns add "$1"
  ip -n switches link show "$3" &>/dev/null || ip -n switches link add "$3" up type bridge
  ip -n switches link add "$1-$2" up master "$3" type veth peer "$2" netns "$1"
  ip -n "$1" address add "$4/24" dev "$2"
  ip -n "$1" link set "$2" up mtu "${5:-1500}"
  ip -n "$1" link set lo up
}

# Hands eth0 of a running host over to systemd-networkd, with the settings on stdin.
use_networkd() { # HOST
  ip -n "$1" -4 address flush eth0
  on "$1" '{ printf "[Match]\nName=eth0\n"; cat; } >/etc/systemd/network/eth0.network
    systemctl --quiet enable systemd-networkd
    systemctl restart systemd-networkd
    /lib/systemd/systemd-networkd-wait-online --ipv4 --interface=eth0:routable'
}

# HOST (10.0.NUMBER.1) ── edge (198.51.100.NUMBER) ── internet
behind_nat() { # one-to-one|masquerade HOST NUMBER
  local host=$2 edge=edge$3 lan=10.0.$3 public=198.51.100.$3
  local inward="dnat to $lan.1" outward="snat to $public"
  if [ "$1" = masquerade ]; then
    inward=drop
    outward="masquerade random"
  fi
  plug "$host" eth0 "lan$3" "$lan.1"
  plug "$edge" inside "lan$3" "$lan.254"
  plug "$edge" outside internet "$public"
  ip -n "$host" route add default via "$lan.254"
  # Like a real one, the edge drops in silence what it cannot deliver.
  ip -n "$edge" route add blackhole default
  ip netns exec "$edge" sh -c 'echo 1 >/proc/sys/net/ipv4/ip_forward'
  ip netns exec "$edge" nft "table ip edge {
    chain in { type nat hook prerouting priority -100; iifname outside $inward; }
    chain out { type nat hook postrouting priority 100; oifname outside $outward; }
  }"
  name "$public" "$host" "$host.example.org"
}
