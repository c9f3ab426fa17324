#!/bin/sh
# release.sh [ARCH...]: builds all release artifacts into target/dist, by default for x86_64 and
# aarch64. docs/testing.md lists them.
#   ONLY_ARCHIVE=1   builds only the archive
set -eu
cd "$(dirname "$0")/.."
target=${CARGO_TARGET_DIR:-$PWD/target}
dist=$target/dist
version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml)
[ $# -gt 0 ] || set -- x86_64 aarch64

# Reproducible builds: the same commit always gives the same bytes.
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct 2>/dev/null ||
  stat -c %Y Cargo.toml)}
export SOURCE_DATE_EPOCH LC_ALL=C
umask 022

# A missing toolchain is reported before anything is compiled.
for arch; do
  (root=$PWD && . packages/toolchain.sh)
done

rm -rf "$dist" && mkdir -p "$dist"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

awk -v version="$version" '/^## / { inside = $2 == version; next } inside' CHANGELOG.md \
  >"$dist/NOTES.md"
if [ ! -s "$dist/NOTES.md" ]; then
  echo "release.sh: CHANGELOG.md has no section '## $version': add the release notes" >&2
  exit 1
fi

for arch; do
  name=weft-$version-$arch
  export ARCH="$arch" PROGRAMS="$target/static/$arch/bin"
  packages/static.sh "$arch"
  packages/build.sh "$work/$arch" >/dev/null

  # The tarball has the same files as the package, with the binaries at the top level.
  tree=$work/$name
  dpkg-deb --extract "$work/$arch/"*.deb "$tree"
  mv "$tree/usr/bin/"* "$tree/"
  rmdir "$tree/usr/bin"
  cp -a "$tree/usr/." "$tree/" && rm -r "${tree:?}/usr"
  sed -i 's#/usr/bin/weft#/usr/local/bin/weft#' "$tree/lib/systemd/system/"*.service
  tar -C "$work" --sort=name --mtime="@$SOURCE_DATE_EPOCH" --owner=0 --group=0 --numeric-owner \
    -I 'gzip -9n' -cf "$dist/$name.tar.gz" "$name"
  [ -z "${ONLY_ARCHIVE:-}" ] || continue

  mv "$work/$arch/"*.deb "$dist/"
  examples/daemonset/build.sh "$work/$arch/image.tar" >/dev/null
  # Not .tar.gz, because the guides unpack weft-*.tar.gz.
  gzip -9n <"$work/$arch/image.tar" >"$dist/weft-image-$version-$arch.tgz"
  packages/sbom.sh weft-cli weft-cni weft-docker weft-kube weft-connectivity >"$dist/$name.cdx.json"
done

[ -n "${ONLY_ARCHIVE:-}" ] || packages/chart.sh "$dist/weft-chart-$version.tgz"

cd "$dist"
sha256sum weft* >SHA256SUMS
du -k "$dist"/*
