#!/bin/sh
# build.sh [DIR]: builds the Debian package into DIR, by default target/packages.
#   PROGRAMS=target/debug   the directory of the binaries; defaults to target/release
#   ARCH=aarch64            their architecture; defaults to this machine's
# Needs dpkg-dev and cargo.
set -eu
here=$(cd "$(dirname "$0")" && pwd)
root=$(cd "$here/.." && pwd)
target=${CARGO_TARGET_DIR:-$root/target}
programs=${PROGRAMS:-$target/release}
mkdir -p "${1:-$target/packages}"
out=$(cd "${1:-$target/packages}" && pwd)
arch=${ARCH:-$(uname -m)}
weft() {
  if [ "$arch" = "$(uname -m)" ]; then
    "$programs/weft" "$@"
  else
    "qemu-$arch" "$programs/weft" "$@"
  fi
}
version=$(weft version | cut -d' ' -f2)
architecture=$(dpkg-architecture ${ARCH:+-t "$ARCH-linux-gnu"} -q DEB_HOST_ARCH 2>/dev/null)
umask 022
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
tree=$work/debian/weft
share=$tree/usr/share

install -D -s --strip-program="${ARCH:+$ARCH-linux-gnu-}strip" -t "$tree/usr/bin" \
  "$programs/weft" "$programs/weft-net" "$programs/weft-docker" "$programs/weft-connectivity"
install -D -m 644 -t "$tree/lib/systemd/system" "$here"/*.service
install -D -m 644 -t "$tree/lib/systemd/network" "$here/05-weft.network" "$here/05-weft.link"
install -D -m 644 -t "$tree/usr/lib/NetworkManager/conf.d" "$here/05-weft.conf"
install -D -m 644 "$here/weft.sysusers" "$tree/usr/lib/sysusers.d/weft.conf"
install -D -m 644 "$here/weft.tmpfiles" "$tree/usr/lib/tmpfiles.d/weft.conf"
install -D -m 644 "$here/weft-zone.xml" "$tree/usr/lib/firewalld/zones/weft.xml"
install -D -m 644 "$here/weft-policy.xml" "$tree/usr/lib/firewalld/policies/to-weft.xml"
# Nothing goes into /etc, which belongs to the administrator and to `weft init`.
install -D -m 644 -t "$share/doc/weft/examples" "$here/weft.toml"
mkdir -p "$share/man/man1" "$share/bash-completion/completions" "$share/zsh/vendor-completions" \
  "$share/fish/vendor_completions.d" "$share/doc/weft"
weft man "$share/man/man1"
gzip -9n "$share/man/man1/"*
weft completions bash >"$share/bash-completion/completions/weft"
weft completions zsh >"$share/zsh/vendor-completions/_weft"
weft completions fish >"$share/fish/vendor_completions.d/weft.fish"
{
  echo "Weft may be used under the MIT licence, which follows," \
    "or under the Apache licence 2.0, which is in"
  echo "/usr/share/common-licenses/Apache-2.0."
  echo
  cat "$root/LICENSE-MIT"
} >"$share/doc/weft/copyright"
"$here/sbom.sh" weft-cli weft-cni weft-docker weft-connectivity >"$share/doc/weft/weft.cdx.json"
[ ! -e "$programs/third-party-licences.gz" ] ||
  install -m 644 "$programs/third-party-licences.gz" "$share/doc/weft/"

# The guides and examples keep their relative paths, so that the links between them work.
(cd "$root" && find ./*.md LICENSE-* docs examples -type f ! -name '*.sh' ! -name Cargo.toml \
  -exec install -D -m 644 {} "$share/doc/weft/{}" \;)

# Depend on the packages of any shared libraries. Static binaries have none.
mkdir "$tree/DEBIAN"
cd "$work"
echo "Source: weft" >debian/control
libraries=
if readelf --dynamic "$tree/usr/bin/"* | grep -q NEEDED; then
  # Debian's own libraries come before those that no package has, such as a newer GCC's.
  multiarch=$(dpkg-architecture -a "$architecture" -q DEB_HOST_MULTIARCH)
  libraries=$(dpkg-shlibdeps -O -l"/lib/$multiarch" "$tree/usr/bin/"*)
fi

install -m 755 -t "$tree/DEBIAN" "$here/postinst" "$here/prerm" "$here/postrm"
cat >"$tree/DEBIAN/control" <<CONTROL
Package: weft
Version: $version
Architecture: $architecture
Maintainer: The authors of Weft <weft@weft.invalid>
Installed-Size: $(find "$tree" -type f ! -path '*/DEBIAN/*' -printf '%s\n' |
  awk '{ kib += int($1 / 1024) + 1 } END { print kib }')
Depends: ${libraries#shlibs:Depends=}
Section: net
Priority: optional
Description: gossip mesh overlay network for containers
 Weft connects containers on different hosts as if they were plugged into one
 Ethernet switch. One router runs on each host. The routers discover each other
 by gossip, allocate IP addresses, and encrypt container traffic. There is no
 datastore or other central component.
CONTROL
sed -i '/^Depends: $/d' "$tree/DEBIAN/control"
package=$out/weft_${version}_$architecture.deb
dpkg-deb --root-owner-group --build "$tree" "$package" >/dev/null
echo "$package: $(du -k "$package" | cut -f1) KiB"
