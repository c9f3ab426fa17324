# shellcheck shell=bash disable=SC2154
# Builds and boots a virtual machine with Debian 12. The caller sets $here and $work, and stops the
# processes in $running.

for program in qemu-system-x86_64:qemu-system-x86 mmdebstrap:mmdebstrap \
  dpkg-scanpackages:dpkg-dev; do
  command -v "${program%%:*}" >/dev/null ||
    DEBIAN_FRONTEND=noninteractive apt-get install -y -qq \
      --no-install-recommends "${program##*:}" >/dev/null
done

unpack() { # VARIANT [PACKAGES]: Debian in $work/tree, from a cached archive
  [ -e "$work/debian.tar" ] || {
    echo "${0##*/}: unpacking Debian"
    mmdebstrap --quiet --format=tar --variant="$1" \
      --include="linux-image-cloud-amd64,systemd-sysv,dbus,iptables${2:+,$2}" \
      bookworm "$work/debian.tar.new"
    mv "$work/debian.tar.new" "$work/debian.tar"
  }
  mkdir -p "$work/tree"
  tar -xf "$work/debian.tar" -C "$work/tree"
}

# Turns $work/tree into a disk, which runs the script at every boot and then powers off.
pack() { # SCRIPT
  install "$1" "$work/tree/srv/guest.sh"
  install "$here/checks.sh" "$work/tree/srv/"
  cat >"$work/tree/etc/systemd/system/try.service" <<'UNIT'
[Service]
Type=oneshot
ExecStart=/srv/guest.sh
ExecStopPost=/usr/bin/systemctl poweroff --no-block
StandardOutput=file:/dev/ttyS1
StandardError=inherit
UNIT
  ln -s ../try.service "$work/tree/etc/systemd/system/multi-user.target.wants/try.service"
  cp "$work/tree/vmlinuz" "$work/tree/initrd.img" "$work/"
  truncate -s 3G "$work/disk"
  mkfs.ext4 -q -d "$work/tree" "$work/disk"
  rm -r "$work/tree"
}

# Shows what the script prints, and fails unless all its checks hold.
boot() { # KERNEL-ARGUMENTS QEMU...
  local arguments=$1 && shift
  echo "${0##*/}: starting Debian"
  : >"$work/said"
  timeout 1800 "$@" -m 1024 -display none -no-reboot \
    -kernel "$work/vmlinuz" -initrd "$work/initrd.img" \
    -append "root=/dev/vda rw console=ttyS0 net.ifnames=0 $arguments" \
    -drive "file=$work/disk,format=raw,if=virtio" -serial "file:$work/console" \
    -serial "file:$work/said" </dev/null &
  running+=($!)
  tail -n +1 -f --pid $! "$work/said"
  unset 'running[-1]' # its pid may be reused
  grep -q "^everything holds" "$work/said"
}
