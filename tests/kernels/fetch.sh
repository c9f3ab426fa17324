#!/bin/bash
# fetch.sh 12|13: prints the directory that holds the kernel of this Debian release: `vmlinuz` and
# `lib/modules`. The first call downloads it (100 MB) from the mirror in this machine's apt
# settings. Nothing is installed.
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
  *) fail "name a release of Debian: 12 or 13" ;;
esac
kernels=${WEFT_KERNELS:-$HOME/.cache/weft-kernels}
dir=$kernels/debian-$1
mkdir -p "$kernels"
exec 9>"$dir.lock"
flock 9

# Downloads the kernel's package into the current directory.
download() {
  local package
  use_release "$suite"
  package=$(apt-cache "${apt[@]}" depends linux-image-amd64 |
    sed -n 's/.*Depends: \(linux-image-.*\)/\1/p')
  apt-get "${apt[@]}" download "$package"
}

# Unpacks the kernel into `kernel`, without the hardware drivers, which make up most of it.
unpack() {
  mkdir -p tree kernel/lib
  dpkg-deb --fsys-tarfile linux-image-*.deb | tar -x -C tree --exclude='*/kernel/sound' \
    --exclude='*/kernel/drivers/'{gpu,iio,infiniband,input,media,scsi,staging,usb} \
    --exclude='*/kernel/drivers/net/'{ethernet,wireless}
  cp -L tree/boot/vmlinuz-* kernel/vmlinuz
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
