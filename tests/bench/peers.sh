#!/usr/bin/env bash
# peers.sh DIR: unpacks Debian 13's wireguard-go into DIR, from the mirror in this machine's apt
# settings. Nothing is installed. Debian 12's version has no segmentation offload and is several
# times slower.
set -euo pipefail
# shellcheck source=tests/scripts/debian-release.sh
. "$(dirname "$0")/../scripts/debian-release.sh"

dir=$(mkdir -p "$1" && cd "$1" && pwd)
[ ! -x "$dir/wireguard-go" ] || exit 0
echo "peers.sh: downloading wireguard-go of Debian 13"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
use_release trixie
apt-get "${apt[@]}" download wireguard-go
dpkg-deb -x wireguard-go_*.deb tree
install tree/usr/bin/wireguard-go "$dir/"
