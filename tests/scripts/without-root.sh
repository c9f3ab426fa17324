#!/usr/bin/env bash
# without-root.sh COMMAND...: for root. Runs a command as the user nobody, in this checkout and with
# its build.
#
# Cargo reuses a build only if the paths of sources and toolchain stay the same, and those may lie
# in root's home. So a private mount namespace replaces each closed parent with an empty directory,
# and mounts what Cargo needs into it. An overlay gives checkout and build to the user. Nothing
# changes outside the namespace.
set -euo pipefail
if [ "${1:-}" != --inside ]; then
  scratch=$(mktemp -d -p /dev/shm)
  trap 'rmdir "$scratch"' EXIT
  unshare --mount "$0" --inside "$scratch" "$@"
  exit
fi
scratch=$2
shift 2
cd -P "$(dirname "$0")/../.."
umask 022
user=65534
as_user=(setpriv --reuid "$user" --regid "$user" --clear-groups)
export CARGO_HOME=${CARGO_HOME:-$HOME/.cargo} RUSTUP_HOME=${RUSTUP_HOME:-$HOME/.rustup}
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
mkdir -p "$target"
mount -t tmpfs -o mode=755 tmpfs "$scratch"

# Each directory is first mounted in $scratch, because its own path may soon be hidden.
paths=()
share() { # DIRECTORY
  [ -d "$1" ] || return 0
  mkdir "$scratch/${#paths[@]}"
  mount --rbind "$1" "$scratch/${#paths[@]}"
  paths+=("$1")
}

give() { # DIRECTORY
  local view=$scratch/${#paths[@]}
  mkdir "$view"{,.upper,.work}
  # With metacopy, chown copies no data.
  (cd "$1" &&
    mount -t overlay -o "metacopy=on,lowerdir=.,upperdir=$view.upper,workdir=$view.work" \
      overlay "$view")
  chown -R "$user:$user" "$view"
  paths+=("$1")
}

make_reachable() { # DIRECTORY
  [ "$1" != / ] || return 0
  make_reachable "$(dirname "$1")"
  mkdir -p "$1"
  "${as_user[@]}" test -x "$1" || mount -t tmpfs -o mode=755 tmpfs "$1"
}

share "$CARGO_HOME"
share "$RUSTUP_HOME"
give "$PWD"
give "$target"
for index in "${!paths[@]}"; do
  make_reachable "${paths[index]}"
  mount --rbind "$scratch/$index" "${paths[index]}"
done
install -d -o "$user" "$scratch/home"
cd "$PWD"
exec "${as_user[@]}" env -u TMPDIR HOME="$scratch/home" USER=nobody CARGO_NET_OFFLINE=true "$@"
