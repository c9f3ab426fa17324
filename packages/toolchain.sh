# shellcheck shell=sh disable=SC2154
# Source this with $root (the repository) and $arch (x86_64 or aarch64) set.
# `cargo --target $triple` then builds static binaries. A missing linker or libpcap is
# downloaded; files that are not installed are kept in $work.
case $arch in
  x86_64) debian_arch=amd64 ;;
  aarch64) debian_arch=arm64 ;;
  *) echo "there is no release for $arch: choose x86_64 or aarch64" >&2 && exit 2 ;;
esac
static=${CARGO_TARGET_DIR:-$root/target}/static
work=$static/$arch
triple=$arch-unknown-linux-gnu
gcc=$arch-linux-gnu-gcc
mkdir -p "$work"

has_target() { [ -d "$(rustc --print target-libdir --target "$1")" ]; }

# in_apt COMMAND...: runs an apt command for the target architecture, with package lists separate
# from the system's.
in_apt() {
  if [ ! -e "$work/apt/updated" ]; then
    mkdir -p "$work/apt/lists/partial"
    cat >"$work/apt/apt.conf" <<CONF
Dir::State::Lists "$work/apt/lists"; Dir::State::Status "/dev/null"; Dir::Cache "$work/apt";
APT::Architecture "$debian_arch"; APT::Architectures { "$debian_arch"; };
APT::Sandbox::User "$(id -un)";
CONF
    APT_CONFIG=$work/apt/apt.conf apt-get update -qq >&2
    touch "$work/apt/updated"
  fi
  APT_CONFIG=$work/apt/apt.conf "$@"
}

# unpack PACKAGE: unpacks a Debian package of this architecture into $work/PACKAGE.
unpack() {
  [ ! -d "$work/$1" ] || return 0
  rm -rf "$work/download" && mkdir "$work/download"
  (cd "$work/download" && in_apt apt-get download -qq "$1" && dpkg-deb --raw-extract ./*.deb tree)
  mv "$work/download/tree" "$work/$1"
}

[ "$arch" = "$(uname -m)" ] || "$root/tests/scripts/setup.sh" cross
if ! has_target "$triple"; then
  echo "the Rust standard library for $triple is missing: run 'rustup target add $triple'" >&2
  exit 1
fi

unpack libpcap0.8-dev
mkdir -p "$work/lib"
cp "$work/libpcap0.8-dev/usr/lib/$arch-linux-gnu/libpcap.a" "$work/lib/"
"$arch-linux-gnu-ar" d "$work/lib/libpcap.a" pcap-dbus.o
"$gcc" -std=gnu2x -O2 -c "$root/packages/static.c" -o "$work/lib/static.o"
export LIBPCAP_LIBDIR="$work/lib"

# Keep build paths out of the binaries. The last matching prefix wins.
flags="-C linker=$gcc -C target-feature=+crt-static"
flags="$flags --remap-path-prefix=$root=/weft --remap-path-prefix=$static=/build"
flags="$flags --remap-path-prefix=${CARGO_HOME:-$HOME/.cargo}=/cargo"
# The linker warns of each function that may load an NSS module, which static.c prevents.
flags="$flags -A linker_messages"
# static.o comes after libc on the linker's command line, so -u pulls in the libc symbol that it
# needs.
export RUSTFLAGS="$flags -C link-arg=$work/lib/static.o -C link-arg=-Wl,-u,__nss_configure_lookup"

# A trial link, because the real one comes after minutes of compiling. Another distribution's
# libpcap may need more libraries. `pcap_create` refers to every capture backend.
# shellcheck disable=SC2086 # Cargo splits the flags in the same way
if ! rustc - --target "$triple" $RUSTFLAGS -L "$work/lib" -l pcap \
  -o "$work/trial" <<'RUST'
unsafe extern "C" { fn pcap_create(); }
fn main() { unsafe { pcap_create() } }
RUST
then
  echo "cannot link a static binary for $arch. That needs Debian's libpcap and glibc, and a path" \
    "without spaces; otherwise use the Dockerfile (docs/installation.md)" >&2
  exit 1
fi
