#!/bin/sh
# static.sh [ARCH]: builds all binaries, optimised and statically linked, into
# target/static/ARCH/bin. ARCH is x86_64 or aarch64, and defaults to this machine's.
#   ONLY_ARCHIVE=1   leaves out weft-kube, and the second build that makes weft-net smaller
set -eu
root=$(cd "$(dirname "$0")/.." && pwd)
arch=${1:-$(uname -m)}
cd "$root"
. packages/toolchain.sh
# No binary contains a date, but a new one would recompile ring and every crate that uses it.
unset SOURCE_DATE_EPOCH
rm -rf "${work:?}/bin" && mkdir "$work/bin"

build() { # TARGET PROFILE "PROGRAM..." FLAG...
  target=$1 profile=$2 programs=$3
  shift 3
  tests/scripts/progress.sh "Compiling for $arch: $programs" \
    cargo build --locked --target "$target" --target-dir "$work/build" \
    --profile "$profile" --bins "$@"
  for program in $programs; do
    "$arch-linux-gnu-strip" -o "$work/bin/$program" "$work/build/$target/$profile/$program"
  done
}
build "$triple" release "weft weft-docker weft-connectivity weft-net" \
  -p weft-cli -p weft-docker -p weft-connectivity -p weft-cni
[ -n "${ONLY_ARCHIVE:-}" ] || build "$triple" cni weft-kube -p weft-kube

# The plugin is started for every pod, so it is built for size and with musl: 0.5 MB; with glibc it
# is three times that.
musl=$arch-unknown-linux-musl
largest=1000
if [ -n "${ONLY_ARCHIVE:-}" ]; then
  musl=
elif has_target "$musl"; then
  (export RUSTFLAGS="$flags" && build "$musl" cni weft-net -p weft-cni)
else
  echo "static.sh: Rust has no $musl; weft-net is linked with glibc" >&2
  musl='' largest=1800
  build "$triple" cni weft-net -p weft-cni
fi

if readelf --program-headers --dynamic "$work/bin/"* | grep -E 'INTERP|NEEDED' >&2; then
  echo "static.sh: a binary in $work/bin is dynamically linked" >&2
  exit 1
fi

# Scanners cannot detect the C libraries in a static binary, so sbom.sh reads them from this list.
libc=$(dpkg-query -S "$(realpath "$("$gcc" -print-file-name=libc.a)")" | sed 's/: .*//')
{
  echo "libpcap" \
    "v$(sed -n 's/^Version: //p' "$work/libpcap0.8-dev/DEBIAN/control")|BSD-3-Clause|deb/debian"
  echo "glibc v$(dpkg-query -W -f '${Version}' "$libc")|LGPL-2.1-or-later|deb/debian"
  [ -z "$musl" ] || echo "musl v1.2|MIT|generic"
} >"$work/bin/libraries"

# These licences require their texts to be distributed with the binaries.
[ -z "$musl" ] || unpack musl-dev
notice() { printf '\n======== %s\n\n' "$1" && cat "$2"; }
{
  notice libpcap "$work/libpcap0.8-dev/usr/share/doc/libpcap0.8-dev/copyright"
  notice glibc /usr/share/doc/libc6/copyright
  notice glibc /usr/share/common-licenses/LGPL-2.1
  [ -z "$musl" ] || notice musl "$work/musl-dev/usr/share/doc/musl-dev/copyright"
  cargo tree --locked -p weft-cli -p weft-cni -p weft-docker -p weft-kube -p weft-connectivity \
    -e normal --target "$triple" --prefix none |
    awk '/^[^ ]/ && !/^weft-/ { print $1 "-" substr($2, 2) }' |
    LC_ALL=C sort -u | while read -r crate; do
    set -- "${CARGO_HOME:-$HOME/.cargo}"/registry/src/*/"$crate"
    for file in "$1"/LICEN[CS]E* "$1"/COPYING* "$1"/NOTICE*; do
      [ ! -f "$file" ] || notice "$crate" "$file"
    done
  done
} | gzip -9n >"$work/bin/third-party-licences.gz"

if [ -z "${ONLY_ARCHIVE:-}" ] &&
  [ "$(du -k --apparent-size "$work/bin/weft-net" | cut -f1)" -gt "$largest" ]; then
  echo "static.sh: $work/bin/weft-net is larger than $largest KiB" >&2
  exit 1
fi
