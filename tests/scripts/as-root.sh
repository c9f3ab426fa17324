#!/usr/bin/env bash
# as-root.sh [--keep-network] COMMAND...: runs a command that creates network namespaces: directly
# as root, else through sudo, else in a new user namespace. It never asks for a password; setup.sh
# does that before the build.
#   --keep-network   also in a user namespace, the command can listen on this machine's loopback
#   WEFT_SUDO=no     does not try sudo
set -euo pipefail
export PATH="$PATH:/usr/sbin:/sbin"
keeps_network=
if [ "$1" = --keep-network ]; then
  keeps_network=yes
  shift
fi

# Root in a container may lack the capabilities, so each way is tried out.
if [ "$EUID" = 0 ] && unshare --net --mount true 2>/dev/null; then
  exec "$@"
fi
if [ "${WEFT_SUDO:-}" != no ] && sudo -n unshare --net --mount true </dev/null &>/dev/null; then
  variables=(RUST_BACKTRACE RUST_LIB_BACKTRACE NO_COLOR "${!WEFT_@}")
  IFS=,
  exec sudo -n --preserve-env="${variables[*]}" env "PATH=$PATH" "$@"
fi
# A /run of our own: namespaces are named under /run/netns, which belongs to the real root. The
# clone and the command stay visible if they are under /run, as on a disk in /run/media.
if unshare --map-root-user --net --mount mount -t tmpfs tmpfs /run 2>/dev/null; then
  [ -z "$keeps_network" ] || exec unshare --map-root-user "$@"
  exec unshare --map-root-user --net --mount sh -ec '
    kept=$(realpath -m . "$1" | sed -n "s|^/run/\([^/]*\).*|\1|p" | uniq)
    exec 9</run
    mount -t tmpfs -o mode=755 tmpfs /run
    echo "$kept" | while read -r name && [ -n "$name" ]; do
      mkdir "/run/$name"
      mount --no-canonicalize --rbind "/proc/self/fd/9/$name" "/run/$name"
    done
    exec 9<&-
    if command -v ip >/dev/null; then ip link set lo up; fi
    exec "$@"' sh "$@"
fi
echo "network namespaces need root, sudo or unprivileged user namespaces;" \
  "a container needs --privileged" >&2
exit 1
