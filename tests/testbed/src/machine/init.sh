#!/usr/bin/env bash
# init.sh HOSTNAME WEFT: PID 1 of a machine. It mounts private copies of the directories that Weft
# writes to, and then serves ssh.sh. It starts in the directory that all machines of a fabric share.
set -e
hostname "$1"
# The file may be a link into /run.
resolvers=$(cat /etc/resolv.conf || true)
# This hides an installed Weft. It comes first, because the binary may be under /run.
[ ! -e /usr/bin/weft ] || mount -n --bind "$2" /usr/bin/weft

mount -n -t tmpfs -o mode=755 tmpfs /run
mkdir /run/netns /run/etc /run/fabric
mount -n --no-canonicalize --bind . /run/fabric
install -D ssh.sh /run/bin/ssh

# An ordinary user cannot read every file.
cp -a /etc/. /run/etc 2>/dev/null || true
find /run/etc -name '*weft*' -prune -exec rm -rf {} +
rm -rf /run/etc/netns /run/etc/resolv.conf
echo "$resolvers" >/run/etc/resolv.conf
mount -n --bind /run/etc /etc

# `weft init` would run or replace what is installed on the real machine.
[ ! -e /usr/bin/podman ] || mount -n --bind /dev/null /usr/bin/podman
[ ! -e /usr/lib/cni/weft-net ] || mount -n -t tmpfs tmpfs /usr/lib/cni
for directory in /opt/cni /usr/local/bin /var/lib /var/log /root; do
  [ ! -d $directory ] || mount -n -t tmpfs tmpfs $directory
done

set +e
cd /root || exit
# The pipe also tells the test that the machine is ready.
mkfifo "/run/fabric/$1"
while read -r call; do
  {
    HOME=/root bash -c "$(<"$call/command")"
    echo $? >"$call/status"
  } <"$call/stdin" >"$call/stdout" 2>"$call/stderr" &
done <>"/run/fabric/$1"
