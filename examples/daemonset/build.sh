#!/bin/sh
# build.sh [OUT.tar]: builds the DaemonSet image: four binaries in one layer, without a base image.
#   PROGRAMS=target/debug   use these binaries and their shared libraries, and build no static ones
#   ARCH=aarch64            the target architecture; defaults to this machine's
#   IMAGE=NAME:TAG          defaults to weft.invalid/weft, with the version as its tag
set -eu
here=$(cd "$(dirname "$0")" && pwd)
root=$(cd "$here/../.." && pwd)
target=${CARGO_TARGET_DIR:-$root/target}
out=${1:-$target/image/weft.tar}
version=$(sed -n 's/^version = "\(.*\)"/\1/p' "$root/Cargo.toml")
image=${IMAGE:-weft.invalid/weft:$version}
arch=${ARCH:-$(uname -m)}
if [ -z "${PROGRAMS:-}" ]; then
  "$root/packages/static.sh" "$arch"
  export PROGRAMS="$target/static/$arch/bin"
fi
umask 022
layer=$(mktemp -d)
trap 'rm -rf "$layer"' EXIT
chmod 755 "$layer"
mkdir -p "$(dirname "$out")"

for program in weft weft-net weft-kube weft-connectivity; do
  install -D -s --strip-program="${ARCH:+$ARCH-linux-gnu-}strip" \
    -t "$layer/usr/local/bin" "$PROGRAMS/$program"
  "$here/libraries.sh" "$PROGRAMS/$program" "$layer"
done
licences=$PROGRAMS/third-party-licences.gz
[ ! -e "$licences" ] ||
  install -D -m 644 -t "$layer/usr/share/doc/weft" "$licences" "$root"/LICENSE-*
"$root/packages/sbom.sh" weft-cli weft-cni weft-kube weft-connectivity >"${out%.tar}.cdx.json"
"$here/archive.sh" "$layer" "$image" "$out" /usr/local/bin/weft
echo "$out: $image, $(du -k "$out" | cut -f1) KiB"
