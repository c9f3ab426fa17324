#!/bin/bash
# fetch.sh 12|13|12-backports|13-backports: prints the directory that holds this Debian release's
# kernel: `vmlinuz` and `lib/modules`. The first call downloads it (100 MB) from the mirror in this
# machine's apt settings. Nothing is installed.
#   WEFT_KERNELS=DIR    where kernels are kept; by default ~/.cache/weft-kernels. Delete it to get
#                       newer ones.
set -euo pipefail
PATH=$PATH:/usr/sbin:/sbin
# shellcheck source=tests/scripts/debian-release.sh
. "$(dirname "$0")/../scripts/debian-release.sh"

fail() {
  echo "fetch.sh: $*" >&2
  exit 1
}

case ${1:-} in
  12) suite=bookworm ;;
  13) suite=trixie ;;
  12-backports) suite=bookworm-backports ;;
  13-backports) suite=trixie-backports ;;
  *) fail "name a release of Debian: 12, 13, 12-backports or 13-backports" ;;
esac
kernels=${WEFT_KERNELS:-$HOME/.cache/weft-kernels}
dir=$kernels/debian-$1
mkdir -p "$kernels"
exec 9>"$dir.lock"
flock 9

# Downloads the kernel's packages into the current directory. Later releases split it into several.
download() {
  local packages
  use_release "$suite"
  mapfile -t packages < <(apt-cache "${apt[@]}" depends --recurse --important linux-image-amd64 |
    grep -E '^linux-(image|binary|modules)-[0-9]' | grep -v unsigned)
  apt-get "${apt[@]}" download "${packages[@]}"
}

# Unpacks the kernel into `kernel`, without the hardware drivers, which make up most of it.
unpack() {
  mkdir -p tree kernel/lib
  local package
  for package in linux-*.deb; do
    dpkg-deb --fsys-tarfile "$package" | tar -x -C tree --exclude='*/kernel/sound' \
      --exclude='*/kernel/drivers/'{gpu,iio,infiniband,input,media,scsi,staging,usb} \
      --exclude='*/kernel/drivers/net/'{ethernet,wireless}
  done
  cp "$(find tree -type f -name 'vmlinuz*' -print -quit)" kernel/vmlinuz
  mv "$(find tree -type d -path '*/lib/modules')" kernel/lib/
  depmod -b kernel "$(ls kernel/lib/modules)"
}

if [ ! -d "$dir" ]; then
  echo "fetch.sh: downloading the kernel of Debian $1" >&2
  work=$(mktemp -d "$dir.XXXXXX")
  trap 'rm -rf "$work"' EXIT
  cd "$work"
  download >&2
  unpack >&2
  mv kernel "$dir"
fi
echo "$dir"
