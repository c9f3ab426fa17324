#!/usr/bin/env bash
# with-debian-13.sh "PACKAGE..." COMMAND...: runs a command, as root, with these packages of Debian
# 13 in place of this machine's.
#
# The packages and all that they depend on are unpacked once, into ~/.cache/weft-tests
# (WEFT_DEBIAN_13). Their /usr is laid over this machine's in a mount namespace, so nothing is
# installed. Their /etc is not used, and WEFT_DEBIAN_13_ROOT tells the command where it is.
set -euo pipefail
# shellcheck source=tests/scripts/debian-release.sh
. "$(dirname "$0")/debian-release.sh"

read -ra packages <<<"$1"
shift
root=${WEFT_DEBIAN_13:-$HOME/.cache/weft-tests}/debian-13-$(IFS=+ && echo "${packages[*]}")
if [ ! -d "$root" ]; then
  echo "${0##*/}: unpacking from Debian 13: ${packages[*]}" >&2
  mkdir -p "${root%/*}"
  work=$(mktemp -d "$root.XXXXXX")
  trap 'rm -rf "$work"' EXIT
  (
    cd "$work"
    use_release trixie
    mapfile -t needed < <(apt-get "${apt[@]}" install -s --no-install-recommends "${packages[@]}" |
      awk '/^Inst/ { print $2 }')
    apt-get "${apt[@]}" download "${needed[@]}"
    for package in *.deb; do
      dpkg-deb -x "$package" tree
    done
  )
  mv -T "$work/tree" "$root"
  rm -rf "$work"
fi

export WEFT_DEBIAN_13_ROOT=$root
# shellcheck disable=SC2016
exec unshare --mount sh -c \
  'mount -t overlay overlay -o "lowerdir=$WEFT_DEBIAN_13_ROOT/usr:/usr" /usr && exec "$@"' sh "$@"
