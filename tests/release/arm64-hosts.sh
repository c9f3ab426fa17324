#!/bin/sh
# arm64-hosts.sh: two hosts talk in an emulated ARM64 machine that has Debian's kernel, busybox and
# the archive of `make release`.
set -eu
root=$(cd "$(dirname "$0")/../.." && pwd)
arch=aarch64
cd "$root"
. packages/toolchain.sh
PATH=$PATH:/usr/sbin:/sbin
kernel=$(in_apt apt-cache depends linux-image-cloud-arm64 |
  sed -n 's/.*Depends: \(linux-image-.*\)/\1/p')
unpack "$kernel"
unpack busybox-static
tree=$(mktemp -d)
trap 'rm -rf "$tree" "$tree.cpio"' EXIT

cd "$tree"
mkdir bin sbin dev etc proc run sys tmp weft
cp "$(find "$work/busybox-static" -path '*/bin/busybox')" "$root/tests/release/two-hosts.sh" bin/
ln -s /bin/busybox sbin/modprobe
cp -r "$work/$kernel/lib" .
depmod -b . "${kernel#linux-image-}"
tar -xzf "$static"/../dist/weft-[0-9]*-aarch64.tar.gz -C weft --strip-components=1
cat >init <<'INIT'
#!/bin/busybox sh
/bin/busybox --install -s /bin
export PATH=/bin
mount -t proc proc /proc; mount -t sysfs sysfs /sys; mount -t devtmpfs dev /dev
modprobe crc32c_generic # nftables needs it, and busybox does not read soft dependencies
two-hosts.sh /weft && echo "everything holds"
poweroff -f
INIT
chmod +x init
find . | busybox cpio -o -H newc >"$tree.cpio"
timeout 1200 qemu-system-aarch64 -machine virt -cpu cortex-a72 -smp 2 -m 1536 -nodefaults \
  -display none -no-reboot -serial stdio \
  -kernel "$work/$kernel"/boot/vmlinuz-* -initrd "$tree.cpio" \
  -append "console=ttyAMA0 loglevel=1 panic=-1" </dev/null |
  tee console
grep -q "^everything holds" console
