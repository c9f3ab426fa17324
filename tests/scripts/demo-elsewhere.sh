#!/usr/bin/env bash
# demo-elsewhere.sh BINARIES: for root. The user nobody starts the playground from an awkward place:
# a mount of its own, with a space in its name, under the /run that the demos replace.
set -euo pipefail
[ "$1" = --inside ] || exec unshare --mount "$0" --inside "$1"
disk="/run/media/a disk"
exec 3<"$2/weft" 4<"$2/playground" 5<"$(dirname "$0")/as-root.sh"
umask 022
mount -t tmpfs -o mode=755 tmpfs /run
mkdir -p "$disk"
mount -t tmpfs -o mode=755 tmpfs "$disk"
cd "$disk"
install /dev/fd/3 weft
install /dev/fd/4 playground
install /dev/fd/5 as-root.sh
setpriv --reuid 65534 --regid 65534 --clear-groups env -u WEFT_BIN -u WEFT_BIN_DIR -u TMPDIR \
  WEFT_SUDO=no \
  ./as-root.sh "$disk/playground" <<<quit >/dev/null
