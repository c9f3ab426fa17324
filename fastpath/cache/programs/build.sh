#!/usr/bin/env bash
# build.sh [--check]: compiles the eBPF programs into ../programs.o, which is committed. With
# --check, it fails instead if that file differs from its source.
#
# The same compiler gives the same bytes, so it is pinned. It needs the source of `core`, and a
# linker that uses its LLVM. All three are installed once, below ~/.cache/weft-tools.
set -euo pipefail
cd "$(dirname "$0")"
rust_version=1.96.0
llvm_version=22
linker_version=0.13.0

tools=$HOME/.cache/weft-tools
rust=$tools/rust-$rust_version
linker=$tools/bpf-linker-$linker_version-$rust_version
target=$(realpath -m "${CARGO_TARGET_DIR:-../../../target}/ebpf")
unset CARGO_TARGET_DIR CARGO_INCREMENTAL RUSTFLAGS MAKEFLAGS

if [ ! -x "$rust/bin/rustc" ]; then
  echo "setup: installing Rust $rust_version for the eBPF programs"
  mkdir -p "$tools"
  if command -v micromamba >/dev/null; then
    micromamba create --quiet --yes --prefix "$rust" --override-channels --channel conda-forge \
      "rust=$rust_version" "rust-src=$rust_version"
  else
    rustup toolchain install $rust_version --profile minimal --component rust-src --no-self-update
    ln -sfn "$(rustc +$rust_version --print sysroot)" "$rust"
  fi
fi

if [ ! -x "$linker/bin/bpf-linker" ]; then
  echo "setup: building bpf-linker (a minute or two, once)"
  mkdir -p "$linker/lib"
  ln -sf "$rust"/lib/libLLVM.so.$llvm_version.* "$linker/lib/"
  ln -sf "$rust"/lib/libLLVM.so.$llvm_version.* "$linker/lib/libLLVM.so"
  LLVM_PREFIX=$linker CARGO_PROFILE_DEV_DEBUG=false cargo install bpf-linker --quiet --locked \
    --debug --version $linker_version --root "$linker" --bin bpf-linker \
    --no-default-features --features llvm-$llvm_version
fi

# The target has no prebuilt `core`, and building that is an unstable feature. By default, the
# linker would leave calls to `memset`, which goes byte by byte.
flags="-D warnings -C target-cpu=v3 -C link-arg=--disable-expand-memcpy-in-order"
# Without CAP_PERFMON, Linux 6.12 refuses to write a number over half of a pointer on the stack.
flags+=" -C link-arg=--llvm-args=--no-stack-slot-sharing"
RUSTC=$rust/bin/rustc RUSTC_BOOTSTRAP=1 PATH=$linker/bin:$PATH RUSTFLAGS=$flags \
  "$rust/bin/cargo" build --quiet --locked --release --ignore-rust-version \
  --target bpfel-unknown-none -Z build-std=core --target-dir "$target"
object=$target/bpfel-unknown-none/release/weft-cache-programs

if [ "${1:-}" = --check ]; then
  cargo fmt --check
  cmp "$object" ../programs.o ||
    { echo 'fastpath/cache/programs.o is stale: run `make ebpf`' >&2 && exit 1; }
else
  install -m 644 "$object" ../programs.o
fi
