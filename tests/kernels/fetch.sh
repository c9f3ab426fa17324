#!/bin/bash
# fetch.sh 12|13: prints the folder that holds the kernel of this Debian release: `vmlinuz` and `lib/modules`.
# The first call downloads it (100 MB) from the mirror in this machine's apt settings. Nothing is installed.
#   WEFT_KERNELS=FOLDER    where kernels are kept; by default ~/.cache/weft-kernels. Delete it to get newer ones.
set -euo pipefail
PATH=$PATH:/usr/sbin:/sbin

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
folder=$kernels/debian-$1
mkdir -p "$kernels"
exec 9>"$folder.lock"
flock 9

# Prints the first source of apt that is Debian's main archive, which has all releases.
mirror() {
  # shellcheck disable=SC2016
  apt-get "$@" indextargets --format '$(REPO_URI)' 'Origin: Debian' 'Label: Debian' | sed -n 1p
}

# Downloads the kernel's package into the current folder. The package lists of this machine stay as they are.
download() {
  local apt=(-qq -o "Dir::State::lists=$PWD/lists" -o "Dir::Cache=$PWD/cache" -o Dir::State::status=/dev/null
    -o "APT::Sandbox::User=$(id -un)" -o Acquire::Languages=none -o Acquire::Retries=5)
  local source package
  mkdir -p lists/partial cache
  source=$(mirror)
  if [ -z "$source" ]; then # This machine has no package lists yet. Sources of others may fail.
    apt-get "${apt[@]}" update || true
    source=$(mirror "${apt[@]}")
  fi
  [ -n "$source" ] || fail "apt knows no mirror of Debian; add one to its sources"
  echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $source $suite main" >sources.list
  apt+=(-o "Dir::Etc::sourcelist=$PWD/sources.list" -o Dir::Etc::sourceparts=-)
  apt-get "${apt[@]}" update
  package=$(apt-cache "${apt[@]}" depends linux-image-amd64 | sed -n 's/.*Depends: \(linux-image-.*\)/\1/p')
  apt-get "${apt[@]}" download "$package"
}

# Unpacks the kernel into `kernel`, without the drivers of hardware, which are most of it.
unpack() {
  mkdir -p tree kernel/lib
  dpkg-deb --fsys-tarfile linux-image-*.deb | tar -x -C tree --exclude='*/kernel/sound' \
    --exclude='*/kernel/drivers/'{gpu,iio,infiniband,input,media,scsi,staging,usb,net/ethernet,net/wireless}
  cp -L tree/boot/vmlinuz-* kernel/vmlinuz
  mv "$(find tree -type d -path '*/lib/modules')" kernel/lib/
  depmod -b kernel "$(ls kernel/lib/modules)"
}

if [ ! -d "$folder" ]; then
  echo "fetch.sh: downloading the kernel of Debian $1" >&2
  work=$(mktemp -d "$folder.XXXXXX")
  trap 'rm -rf "$work"' EXIT
  cd "$work"
  download >&2
  unpack >&2
  mv kernel "$folder"
fi
echo "$folder"
