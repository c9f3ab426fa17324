#!/usr/bin/env bash
# setup.sh [PART]: checks what a part of the project needs, before anything is compiled: Linux,
# Rust, privileges and programs. With apt it installs the missing packages, and reports each.
# Elsewhere it names them.
#   demo         `make demo`; the default         build        only the compiler and libpcap
#   demo-sites   `make demo-sites`                package      Debian packages and static binaries
#   test         `make test`                      kernels      the virtual machine
#   test-all     every real-host test             kubernetes   the real clusters
#   check        `make check`                     bench        the benchmarks
#   workflows    actionlint                       cross        builds for ARM64
#   release      the tests of a release           docs         mdBook
#   fuzz         libFuzzer
set -euo pipefail
here=$(dirname "$0")
part=${1:-demo}
PATH="$PATH:/usr/sbin:/sbin"

fail() { # MESSAGE...
  echo "setup: $*" >&2
  exit 1
}

# This comes first, because the Bash of macOS is too old for the rest.
[ "$(uname -s)" = Linux ] ||
  fail "Weft needs Linux, and this is $(uname -s): use the Dockerfile (docs/installation.md)"

oldest_rust=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' "$here/../../Cargo.toml")
if ! command -v cargo >/dev/null || ! rust=$(rustc --version | cut -d' ' -f2); then
  [ -z "${SUDO_USER:-}" ] ||
    echo "setup: if $SUDO_USER has Rust, run make without sudo; it calls sudo where needed" >&2
  fail "no cargo or rustc: install Rust $oldest_rust or later from https://rustup.rs"
fi
printf '%s\n' "$oldest_rust" "$rust" | sort -c -V 2>/dev/null ||
  fail "Rust $rust is too old: get $oldest_rust or later with \`rustup update\`," \
    "or from https://rustup.rs"

as_root=()
[ "$EUID" = 0 ] || as_root=(sudo)
may_ask=yes

# Whether `as_root` works. It asks for a password at most once, and only on a terminal.
can_be_root() {
  [ "$EUID" != 0 ] || return 0
  [ "${WEFT_SUDO:-}" != no ] && command -v sudo >/dev/null || return 1
  ! sudo -n true 2>/dev/null || return 0
  [ -t 0 ] && [ "$may_ask" ] || return 1
  may_ask=
  echo \
    "setup: sudo is for missing packages and network namespaces; press Ctrl-D to go on without it"
  sudo -v
}

# Whether the part runs hosts in network namespaces. `make test` can do without.
has_hosts=
case $part in
  demo | demo-sites | test | test-all | bench | kernels | kubernetes | release)
    has_hosts=yes
    if can_be_root && [ "$EUID" != 0 ] && [ -n "${MAKELEVEL:-}" ]; then
      # sudo would forget the password during a long build. This ends with make.
      while sleep 20 && kill -0 "$PPID"; do sudo -n -v; done &>/dev/null &
    fi
    ;;
esac
case $part in
  demo | demo-sites | test | test-all | bench)
    if command -v unshare >/dev/null && ! reason=$("$here/as-root.sh" true 2>&1); then
      [ "$part" = test ] || fail "$reason"
      has_hosts=
    fi
    ;;
esac

missing=()
want() { # PROGRAM-OR-FILE=DEBIAN-PACKAGE...
  local pair
  for pair; do
    [[ $pair == /* && -e ${pair%=*} ]] || command -v "${pair%=*}" >/dev/null ||
      missing+=("${pair#*=}")
  done
}

want_header() { # HEADER DEBIAN-PACKAGE
  [ -e "/usr/include/$1" ] || cc -E - <<<"#include <$1>" &>/dev/null || missing+=("$2")
}

if [ "$part" != workflows ] && [ "$part" != docs ]; then
  want cc=gcc
  want_header stdlib.h libc6-dev
  want_header pcap/pcap.h libpcap-dev
fi
missing_for_build=${#missing[@]}
[ -z "$has_hosts" ] || want ip=iproute2 nft=nftables ping=iputils-ping unshare=util-linux
case $part in
  demo | demo-sites) want curl=curl hostname=hostname ;;
  check) want shellcheck=shellcheck ;;
  fuzz) want g++=g++ ;;
  test) [ -z "$has_hosts" ] ||
    want iptables-nft=iptables iptables-legacy=iptables ethtool=ethtool conntrack=conntrack ;;
  test-all)
    # Pods: a real runtime, the reference plugins beside ours (portmap calls iptables), and an image
    # from busybox.
    want containerd=containerd runc=runc jq=jq busybox=busybox-static iptables=iptables \
      /usr/lib/cni/portmap=containernetworking-plugins
    want conntrack=conntrack dpkg-shlibdeps=dpkg-dev prlimit=util-linux ethtool=ethtool \
      dockerd=docker.io docker-compose=docker-compose
    want ansible-playbook=ansible-core faketime=faketime curl=curl
    ;;
  package)
    command -v apt-get >/dev/null ||
      fail \
        "packages and static binaries are built with apt: use the Dockerfile (docs/installation.md)"
    want dpkg-shlibdeps=dpkg-dev
    ;;
  kernels)
    want qemu-system-x86_64=qemu-system-x86 busybox=busybox-static depmod=kmod xz=xz-utils jq=jq
    want ipvsadm=ipvsadm nc.openbsd=netcat-openbsd wg=wireguard-tools
    ;;
  kubernetes)
    want containerd=containerd runc=runc jq=jq busybox=busybox-static iptables=iptables \
      /usr/lib/cni/loopback=containernetworking-plugins
    want conntrack=conntrack ipset=ipset curl=curl pkill=procps nc.openbsd=netcat-openbsd \
      openssl=openssl tcpdump=tcpdump
    want dig=bind9-dnsutils mmdebstrap=mmdebstrap socat=socat
    ;;
  bench) want ethtool=ethtool wg=wireguard-tools /usr/lib/cni/portmap=containernetworking-plugins ;;
  cross)
    want aarch64-linux-gnu-gcc=gcc-aarch64-linux-gnu qemu-aarch64=qemu-user \
      /usr/aarch64-linux-gnu/lib/libc.a=libc6-dev-arm64-cross
    ;;
  release)
    want busybox=busybox-static mmdebstrap=mmdebstrap \
      qemu-system-aarch64=qemu-system-arm depmod=kmod
    ;;
esac

# The names that differ from Debian's, for the build, the demos, `make test` and `make check`. The
# rest needs Debian.
declare -A renamed=(
  [dnf/libc6-dev]=glibc-devel [pacman/libc6-dev]=glibc
  [dnf/libpcap-dev]=libpcap-devel [pacman/libpcap-dev]=libpcap
  [dnf/iputils-ping]=iputils [pacman/iputils-ping]=iputils
  [dnf/g++]=gcc-c++ [pacman/g++]=gcc
  [dnf/iproute2]=iproute [pacman/hostname]=inetutils
  [dnf/iptables]="iptables-nft iptables-legacy"
  [dnf/shellcheck]=ShellCheck
)
missing_in() { # PACKAGE-MANAGER
  local package
  for package in "${missing[@]}"; do
    echo "${renamed[$1/$package]:-$package}"
  done | sort -u | paste -s -d' '
}

install_missing() {
  command -v apt-get >/dev/null && can_be_root || return 1
  echo "setup: installing Debian packages: $(missing_in apt)"
  "${as_root[@]}" apt-get update -qq
  "${as_root[@]}" env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq \
    --no-install-recommends "${missing[@]}" >/dev/null
}

if [ ${#missing[@]} != 0 ] && ! install_missing; then
  cat >&2 <<TEXT
setup: packages are missing. Install them as root, with one of:
  apt install $(missing_in apt)
  dnf install $(missing_in dnf)
  pacman -S $(missing_in pacman)
TEXT
  [ "$part" = test ] && [ "$missing_for_build" = 0 ] || exit 1
fi

require() { # NEED...
  for need; do reason=$("$here/has.sh" "$need") || fail "$reason"; done
}
case $part in
  demo) require namespaces ;;
  demo-sites) require namespaces tun ;;
  test-all) require namespaces root ;;
  test)
    reason=$("$here/has.sh" namespaces) || echo "setup: only unit tests will run: $reason" >&2
    ;;
esac

# Takes programs out of a package that would start a server if it were installed.
extract() { # PACKAGE PATH...
  local package=$1 paths=("${@:2}") dir
  ! hash "${paths[@]##*/}" 2>/dev/null || return 0
  echo "setup: unpacking from the Debian package $package: ${paths[*]##*/}"
  dir=$(mktemp -d)
  (
    cd "$dir"
    [ "${#missing[@]}" -gt 0 ] || "${as_root[@]}" apt-get update -qq
    apt-get download -qq -o APT::Sandbox::User="$(id -un)" "$package"
    dpkg-deb --fsys-tarfile "$package"_*.deb | tar -x "${paths[@]}"
    "${as_root[@]}" install "${paths[@]}" /usr/local/bin/
  )
  rm -r "$dir"
}
if [ "$part" = test-all ] && command -v apt-get >/dev/null; then
  extract prometheus ./usr/bin/promtool ./usr/bin/prometheus # for the alerts in examples/monitoring
  extract nginx ./usr/sbin/nginx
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
    mapfile -t needed < <(apt-get install -s --no-install-recommends "${wanted[@]}" |
      awk '/^Inst/ { print $2 }')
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

# Firewalls, network managers and servers would take over this machine if they were installed. So
# they are only unpacked, and tests run them in namespaces of their own (support/system.rs,
# support/unpacked.rs).
if [ "$part" = test-all ] && command -v apt-get >/dev/null; then
  unpack /opt/weft-tests/system usr/sbin/firewalld \
    firewalld ufw network-manager systemd udev dbus-daemon
  unpack /opt/weft-tests/lan usr/sbin/sshd openssh-server openssh-client keepalived dnsmasq-base \
    avahi-daemon mdns-scan cyclonedds-tools
  unpack /opt/weft-tests/mail usr/sbin/postfix postfix
fi
if [ "$part" = bench ] && command -v apt-get >/dev/null; then
  postgres=$(apt-cache depends postgresql | sed -n 's/.*Depends: postgresql-\([0-9]*\)$/\1/p')
  unpack /opt/weft-tests/bench usr/bin/wrk wrk nginx redis-server redis-tools \
    "postgresql-$postgres" "postgresql-client-$postgres"
fi

# Installs a tool from conda-forge, and links it into Cargo's directory of binaries. Fails without
# micromamba.
from_conda() { # TOOL
  local prefix=$HOME/.cache/weft-tools/$1 bin=${CARGO_HOME:-$HOME/.cargo}/bin
  command -v micromamba >/dev/null || return 1
  echo "setup: installing $1 from conda-forge"
  micromamba create --quiet --yes --prefix "$prefix" --override-channels \
    --channel conda-forge "$1" && mkdir -p "$bin" && ln -sf "$prefix/bin/$1" "$bin/"
}

if [ "$part" = test-all ] && ! command -v traefik >/dev/null && ! from_conda traefik; then
  fail "please install traefik or micromamba"
fi

if [ "$part" = workflows ] && ! command -v actionlint >/dev/null && ! from_conda actionlint; then
  fail "please install actionlint or micromamba"
fi

if [ "$part" = docs ] && ! command -v mdbook >/dev/null && ! from_conda mdbook; then
  echo "setup: building mdBook (a few minutes, once)"
  cargo install mdbook --version 0.5.2 --locked --quiet
fi

if [ "$part" = check ]; then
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
