#!/usr/bin/env bash
# Installs missing build dependencies on Debian and its derivatives, and reports each. Elsewhere it lists them.
# An argument adds what one part of the project needs:
#   test         `make test`                      kernels      the virtual machine
#   test-all     every real-host test             kubernetes   the real clusters
#   check        `make check`                     bench        the benchmarks
#   workflows    actionlint                       cross        builds for ARM64
#   release      the tests of a release           docs         mdBook
set -euo pipefail
for_all_tests=
[ "${1:-}" != test-all ] || for_all_tests=yes

declare -A package_of=(
  [gcc]=gcc [g++]=g++ [pkg-config]=pkg-config [ip]=iproute2 [nft]=nftables [ping]=iputils-ping [make]=make [unshare]=util-linux
  [conntrack]=conntrack
  [dpkg-shlibdeps]=dpkg-dev
)
if [ "$for_all_tests" ]; then
  # Pods: a real runtime, the reference plugins beside ours (portmap calls iptables), and an image from busybox.
  package_of+=(
    [containerd]=containerd [runc]=runc [jq]=jq [busybox]=busybox-static [iptables]=iptables [prlimit]=util-linux
    [ethtool]=ethtool [dockerd]=docker.io [docker-compose]=docker-compose
  )
fi
case ${1:-} in
  check) package_of+=([shellcheck]=shellcheck) ;;
  test) package_of+=([iptables]=iptables) ;;
  kernels)
    package_of+=(
      [qemu-system-x86_64]=qemu-system-x86 [busybox]=busybox-static [depmod]=kmod [xz]=xz-utils [ipvsadm]=ipvsadm [nc.openbsd]=netcat-openbsd
    ) ;;
  kubernetes)
    package_of+=(
      [containerd]=containerd [runc]=runc [jq]=jq [busybox]=busybox-static [iptables]=iptables [ipset]=ipset [curl]=curl [pkill]=procps
      [nc.openbsd]=netcat-openbsd [openssl]=openssl [tcpdump]=tcpdump [dig]=bind9-dnsutils [mmdebstrap]=mmdebstrap
      [/usr/lib/cni/loopback]=containernetworking-plugins
    ) ;;
  bench) package_of+=([ethtool]=ethtool [wg]=wireguard-tools) ;;
  cross) package_of+=([aarch64-linux-gnu-gcc]=gcc-aarch64-linux-gnu [qemu-aarch64]=qemu-user) ;;
  release) package_of+=([busybox]=busybox-static [mmdebstrap]=mmdebstrap [qemu-system-aarch64]=qemu-system-arm [depmod]=kmod) ;;
esac
missing=()
[ "${1:-}" != cross ] || [ -e /usr/aarch64-linux-gnu/lib/libc.a ] || missing+=(libc6-dev-arm64-cross)
for tool in "${!package_of[@]}"; do
  PATH="$PATH:/usr/sbin:/sbin" command -v "$tool" >/dev/null || missing+=("${package_of[$tool]}")
done
[ -e /usr/include/pcap/pcap.h ] || missing+=(libpcap-dev)
[[ ${1:-} != @(test-all|bench) ]] || [ -e /usr/lib/cni/portmap ] || missing+=(containernetworking-plugins)
[ -e /usr/include/stdlib.h ] || missing+=(libc6-dev)

as_root=()
[ "$(id -u)" = 0 ] || as_root=(sudo)
if [ "${#missing[@]}" -gt 0 ]; then
  if ! command -v apt-get >/dev/null; then
    echo "setup: please install: ${missing[*]}" >&2
    exit 1
  fi
  echo "setup: installing Debian packages: ${missing[*]}"
  "${as_root[@]}" apt-get update -qq
  DEBIAN_FRONTEND=noninteractive "${as_root[@]}" apt-get install -y -qq --no-install-recommends "${missing[@]}" >/dev/null
fi

# Prometheus and promtool check the alerts in examples/monitoring. If the package were installed, it would start a server.
if [ "$for_all_tests" ] && ! { command -v promtool && command -v prometheus; } >/dev/null && command -v apt-get >/dev/null; then
  echo "setup: unpacking Prometheus and promtool from the Debian package prometheus"
  dir=$(mktemp -d)
  (
    cd "$dir"
    [ "${#missing[@]}" -gt 0 ] || "${as_root[@]}" apt-get update -qq
    apt-get download -qq -o APT::Sandbox::User="$(id -un)" prometheus
    dpkg-deb --fsys-tarfile prometheus_*.deb | tar -x ./usr/bin/promtool ./usr/bin/prometheus
  )
  "${as_root[@]}" install "$dir"/usr/bin/{promtool,prometheus} /usr/local/bin/
  rm -r "$dir"
fi

# Unpacks packages with those that they need, unless the directory has the file.
unpack() { # DIRECTORY FILE PACKAGE...
  local system=$1 file=$2 wanted=("${@:3}") dir
  [ ! -e "$system/$file" ] || return 0
  echo "setup: unpacking into $system: ${wanted[*]}"
  dir=$(mktemp -d)
  (
    cd "$dir"
    "${as_root[@]}" apt-get update -qq
    mapfile -t needed < <(apt-get install -s --no-install-recommends "${wanted[@]}" | awk '/^Inst/ { print $2 }')
    apt-get download -qq -o APT::Sandbox::User="$(id -un)" "${wanted[@]}" "${needed[@]}"
    mkdir -p tree/usr/{bin,sbin,lib}
    ln -s usr/bin usr/sbin usr/lib tree/
    for package in *.deb; do
      dpkg-deb --fsys-tarfile "$package" | tar -x --keep-directory-symlink -C tree
    done
  )
  "${as_root[@]}" mkdir -p "${system%/*}"
  "${as_root[@]}" rm -rf "$system"
  "${as_root[@]}" mv "$dir/tree" "$system"
  rm -r "$dir"
}

# Firewalls, network managers and servers would take over this machine if they were installed. So they are only unpacked,
# and tests run them in namespaces of their own (support/system.rs, support/unpacked.rs).
if [ "$for_all_tests" ] && command -v apt-get >/dev/null; then
  unpack /opt/weft-tests/system usr/sbin/firewalld firewalld ufw network-manager systemd udev dbus-daemon
  unpack /opt/weft-tests/lan usr/sbin/keepalived keepalived dnsmasq-base avahi-daemon mdns-scan cyclonedds-tools
fi

if ! command -v cargo >/dev/null; then
  echo "setup: no cargo: install Rust from https://rustup.rs" >&2
  exit 1
fi

# Installs a tool from conda-forge, and links it into Cargo's directory of binaries. Fails without micromamba.
from_conda() { # TOOL
  local prefix=$HOME/.cache/weft-tools/$1 bin=${CARGO_HOME:-$HOME/.cargo}/bin
  command -v micromamba >/dev/null || return 1
  echo "setup: installing $1 from conda-forge"
  micromamba create --quiet --yes --prefix "$prefix" --override-channels --channel conda-forge "$1" &&
    mkdir -p "$bin" && ln -sf "$prefix/bin/$1" "$bin/"
}

if [ "${1:-}" = workflows ] && ! command -v actionlint >/dev/null && ! from_conda actionlint; then
  echo "setup: please install actionlint or micromamba" >&2
  exit 1
fi

if [ "${1:-}" = docs ] && ! command -v mdbook >/dev/null && ! from_conda mdbook; then
  echo "setup: building mdBook (a few minutes, once)"
  cargo install mdbook --version 0.5.2 --locked --quiet
fi

if [ "${1:-}" = check ]; then
  for component in rustfmt clippy; do
    cargo "${component/rustfmt/fmt}" --version >/dev/null 2>&1 && continue
    echo "setup: installing the Rust component $component"
    rustup component add "$component"
  done
  if ! cargo deny --version >/dev/null 2>&1 && ! from_conda cargo-deny; then
    echo "setup: building cargo-deny (a few minutes, once)"
    cargo install cargo-deny --locked --quiet
  fi
fi
