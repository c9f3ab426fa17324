#!/usr/bin/env bash
# peers.sh DIR: puts the programs that Weft is compared with into DIR. It unpacks those of Debian 13
# from the mirror in this machine's apt settings, and installs nothing. Debian 12's wireguard-go has
# no segmentation offload and is several times slower.
#   NEBULA=DIRECTORY   takes nebula and nebula-cert from there
set -euo pipefail
# shellcheck source=tests/scripts/debian-release.sh
. "$(dirname "$0")/../scripts/debian-release.sh"

dir=$(mkdir -p "$1" && cd "$1" && pwd)
programs=$dir/debian/usr/bin
nebula=$(realpath -m "${NEBULA:-$programs}")
if [ ! -x "$programs/nebula" ] || [ ! -x "$programs/wireguard-go" ]; then
  echo "peers.sh: downloading wireguard-go and Nebula of Debian 13"
  work=$(mktemp -d)
  trap 'rm -rf "$work"' EXIT
  cd "$work"
  use_release trixie
  apt-get "${apt[@]}" download wireguard-go nebula
  for package in *.deb; do dpkg-deb -x "$package" "$dir/debian"; done
fi

for program in "$programs/wireguard-go" "$nebula/nebula" "$nebula/nebula-cert"; do
  [ -x "$program" ] || {
    echo "peers.sh: there is no $program; NEBULA must name a directory with both binaries" >&2
    exit 1
  }
  ln -sf "$program" "$dir/"
done
