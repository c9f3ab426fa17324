#!/bin/bash
# run.sh RELEASE COMMAND...: runs a command as root on the kernel of a Debian release, such as 12 or
# 13-backports, and exits with its code.
#
# The virtual machine needs no KVM. It sees the files of this machine, and keeps what it writes in
# its own memory. Its /run starts empty. The command gets the current directory, PATH, and the
# variables WEFT_* and RUST_*.
#   CLOCK=instructions   (default) One CPU, whose clock advances 1 ns per instruction, and in real
#                        time while idle. The guest's apparent speed does not depend on this
#                        machine's speed or load.
#   CLOCK=real           Two CPUs and the real clock.
#   TAP=NAME             Adds a NIC that is backed by this tap device; by default there is none.
#   MODULES=             Loads these modules first. By default br_netfilter, as on a host with
#                        Docker, and tun and loop, which load on demand only with udev.
#   HARDENED=1           Enables mitigations and memory zeroing as on real hosts, which is slower.
#   LIMIT=3600           After this many real seconds, the machine is stopped.
set -euo pipefail
PATH=$PATH:/usr/sbin:/sbin
here=$(cd "$(dirname "$0")" && pwd)

fail() {
  echo "run.sh: $*" >&2
  exit 125
}

[ $# -ge 2 ] || fail "usage: run.sh RELEASE COMMAND..."
[ "$(uname -m)" = x86_64 ] ||
  fail "the guest runs the binaries of this machine, which must be x86-64"
case ${CLOCK:-instructions} in
  instructions) cpus=(-accel tcg -icount shift=0 -rtc clock=vm -smp 1) clock= ;;
  # The kernel distrusts the TSC of several emulated CPUs. With the HPET instead, reading the clock
  # takes most of their time.
  real) cpus=(-accel 'tcg,thread=multi' -smp 2) clock=tsc=reliable ;;
  *) fail "CLOCK is \`instructions\` or \`real\`" ;;
esac
shortcuts='mitigations=off init_on_alloc=0'
[ -z "${HARDENED:-}" ] || shortcuts=
kernel=$("$here/fetch.sh" "$1")
shift
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# The initramfs holds busybox, the modules that mount this machine's files, and the command.
mkdir -p "$work/tree/modules"
cp "$(command -v busybox)" "$here/init" "$work/tree/"
modprobe --dirname "$kernel" --set-version "$(ls "$kernel/lib/modules")" --show-depends \
  --all virtio_pci 9pnet_virtio 9p overlay |
  awk '$1 == "insmod" && !seen[$2]++ { print 100 + NR, $2 }' |
  while read -r order module; do xz -dcf "$module" >"$work/tree/modules/$order.ko"; done
echo "$kernel/lib/modules" >"$work/tree/modules/dir"
{
  for name in PATH HOME "${!WEFT_@}" "${!RUST_@}"; do
    printf 'export %s=%q\n' "$name" "${!name}"
  done
  for module in ${MODULES-br_netfilter tun loop}; do echo "/sbin/modprobe $module || exit 125"; done
  echo "cd ${PWD@Q} && ${*@Q}"
} >"$work/tree/command"
(cd "$work/tree" && find . | busybox cpio -o -H newc 2>/dev/null) >"$work/initrd"

# The three serial ports carry the kernel's messages, the command's output, and its exit code.
timeout --foreground "${LIMIT:-3600}" qemu-system-x86_64 "${cpus[@]}" -cpu max,-la57 \
  ${TAP:+-nic "tap,ifname=$TAP,script=no,downscript=no,model=virtio-net-pci"} \
  -m 3072 -nodefaults -display none -no-reboot -kernel "$kernel/vmlinuz" -initrd "$work/initrd" \
  -append \
    "console=ttyS0 quiet panic=-1 no_timer_check cryptomgr.notests norandmaps $clock $shortcuts" \
  -virtfs local,path=/,mount_tag=host,security_model=none,readonly=on,multidevs=remap \
  -serial "file:$work/console" -serial stdio -serial "file:$work/code" </dev/null | cat || true
code=$(tr -dc 0-9 <"$work/code")
if [ -z "$code" ]; then
  tail -n 40 "$work/console" >&2
  fail "the machine failed, or the command took more than ${LIMIT:-3600} s"
fi
exit "$code"
