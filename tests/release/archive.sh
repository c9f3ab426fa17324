#!/bin/bash
# archive.sh [SYSTEM...]: tries the archive of `make release` on systems in which nothing was
# installed for Weft: busybox, bookworm (Debian 12) and trixie (Debian 13). On each, two hosts talk.
# Debian boots systemd. There the package is installed, and docs/installation.md and the README's
# quick starts are typed word for word, each line once; those in clouds only on Debian 12.
# Needs root, and Linux 5.14.
set -euo pipefail
# All processes, mounts and links end with these namespaces.
[ $$ = 1 ] || exec unshare --mount --cgroup --pid --fork --kill-child --mount-proc "$0" "$@"
cd "$(dirname "$0")/../.."
PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
target=${CARGO_TARGET_DIR:-$PWD/target}
archive=$(ls "$target"/dist/weft-[0-9]*-"$(uname -m)".tar.gz)
systems=$target/systems
# shellcheck source=hosts.sh
. tests/release/hosts.sh

fail() { # LINE...
  local host
  for host in "${each[@]}"; do
    on "$host" 'journalctl --no-pager --lines=15 --unit="weft*"; weft status' || true
  done
  printf '%s\n' "FAILED  $1" "${@:2}"
  exit 1
}

# Hides what differs between runs: containers' addresses, times, a VIP's owner and column widths.
plain() {
  sed -E 's/\b10(\.[0-9]+){3}/ADDRESS/g; s/[0-9.]+ ms/TIME/g; s/by host./by HOST/; s/ //g'
}

# Runs a command once. It must succeed, and print the lines shown, in which … stands for anything.
expect() { # HOST COMMAND [SHOWN]
  local output line
  output=$(on "$1" "$2" 2>&1 </dev/null) || fail "$1 # $2" "$output"
  while read -r line; do
    line=${line//[/[[]}
    [[ $(plain <<<"$output") = *${line//…/*}* ]] || fail "$1 # $2" "$output" "expected:" "$3"
  done < <(plain <<<"${3:-}")
}

section() { sed -En "/^#+ $1\$/,/^##/p" "${2:-README.md}"; } # HEADING [PAGE]

# Types the console blocks of the page on stdin.
follow() {
  local line step=0 host prompts=() commands=() shown=()
  while IFS= read -r line; do
    if [[ $line =~ ^([a-z0-9]+)\ [#$]\ (.*) ]]; then
      step=$((step + 1))
      prompts[step]=${BASH_REMATCH[1]/each/${each[*]}}
      commands[step]=${BASH_REMATCH[2]}
    elif [[ $line = '> '* ]]; then
      commands[step]+=$'\n'${line#> }
    else
      shown[step]+=$line$'\n'
    fi
  done < <(awk '/^```/ { inside = $0 == "```console"; next } inside')
  [ "$step" -gt 0 ] || fail "${FUNCNAME[1]} finds no commands in its page"
  for step in "${!commands[@]}"; do
    for host in ${prompts[step]}; do
      expect "$host" "${commands[step]}" "${shown[step]:-}"
    done
    sleep 1 # The reader copies the next line.
  done
}

# The README's two hosts, and a member.
quick_start() { # [ADDRESS]: of host1, for the first join
  follow < <(section 'Linux hosts' | sed "s/weft join -\$/& ${1:-}/")
  expect host3 'ssh host1 weft token | weft-*/weft join -'
}

# Every router is a systemd service that never crashed, is healthy, and reaches all others directly.
expect_mesh() { # DATAPATH-PREFIX HOST...
  local host peer
  for host in "${@:2}"; do
    expect "$host" 'systemctl is-enabled weft; systemctl is-active weft'
    expect "$host" 'systemctl show --property=NRestarts weft' NRestarts=0
    # A peer reports the end of its problem some seconds later.
    on "$host" 'timeout 30 sh -c "until weft status | grep -q healthy:; do sleep 1; done" || true'
    expect "$host" 'weft status' "$host is healthy: $(($# - 2)) peer… reachable"
    for peer in "${@:2}"; do
      [ "$peer" = "$host" ] || expect "$host" "weft status | grep '^  $peer '" "$1"
    done
  done
}

boot_each() { # HOST...: the hosts that a page calls "each", with the archive in root's home
  local host
  each=("$@")
  for host; do
    boot "$host"
    copy "$host" "$archive"
  done
}

three_hosts_on_a_lan() {
  local number
  start_over
  for number in 1 2 3; do
    plug "host$number" eth0 lan "192.0.2.$number"
    name "192.0.2.$number" "host$number"
  done
  boot_each host1 host2 host3
}

two_hosts() {
  start_over
  ip netns add host1
  boot_each host1
  copy host1 tests/release/two-hosts.sh
  # The NSS module is a decoy: a static binary must not load it.
  on host1 'echo "hosts: myhostname files dns" >/etc/nsswitch.conf'
  on host1 'tar -xzf weft-*.tar.gz; ./two-hosts.sh /root/weft-*/'
}

install_package() { # HOST...
  local host
  for host; do
    copy "$host" "$target"/dist/weft_*_"$(dpkg --print-architecture)".deb
    expect "$host" 'dpkg --install weft_*.deb'
  done
}

package() {
  install_package host1
  expect host1 'weft version; dpkg --purge weft'
  echo "ok      the package installs without any other"
}

# The first boot of an image enables every unit, and a playbook may start one before `weft init`.
cloned_image() {
  local host original=$image
  start_over
  image=$hosts/running/image
  cp -a "$original" "$image"
  dpkg --root="$image" --install "$target"/dist/weft_*_"$(dpkg --print-architecture)".deb >/dev/null
  echo uninitialized >"$image/etc/machine-id"
  # These would wait for a console, and for a network that networkd does not manage.
  systemctl --quiet --root="$image" mask systemd-firstboot systemd-networkd-wait-online
  for host in 1 2; do
    plug "host$host" eth0 lan "192.0.2.$host"
    name "192.0.2.$host" "host$host"
  done
  boot_each host1 host2
  for host in host1 host2; do
    expect $host 'systemctl is-enabled weft; systemctl start weft; ! ss -antu | grep :6783'
    expect $host 'systemctl show --property=ActiveState weft' ActiveState=inactive
  done
  expect host2 'echo "log = \"info\"" >/etc/weft/weft.toml; ! systemctl start weft'
  expect host2 '! ss -antu | grep :6783 && { weft status 2>&1 || true; }' "no 'secret-file'"
  expect host1 'weft init'
  expect host2 'ssh host1 weft token | weft join -'
  expect_mesh 'sleeve to 192.0.2.' host1 host2
  expect host2 'weft uninstall --yes; weft init --secret-file none' 'frames are unencrypted'
  expect host2 'systemctl restart weft; weft init' 'frames are unencrypted'
  image=$original
  echo "ok      a cloned image boots with its ports closed, and then joins an encrypted cluster"
}

getting_started() {
  three_hosts_on_a_lan
  follow < <(section 'Set up a cluster' docs/installation.md)
  echo "ok      Set up a cluster"
}

# Prints the longest time without a reply from app to db, in milliseconds.
longest_gap() { # COMMAND: runs on app's host meanwhile
  { sleep 1 && on host1 "$1"; } &
  on host2 'ip netns exec db ping -n -D -i 0.01 -w 5 app; date +"[%s.%N] end"' |
    awk -F'[][]' '/bytes from|end$/ { if (last && $2 - last > gap) gap = $2 - last; last = $2 }
      END { printf "%d\n", gap * 1000 }' && wait $!
}

crash() {
  local restart crash
  three_hosts_on_a_lan
  quick_start
  restart=$(longest_gap 'systemctl restart weft')
  crash=$(longest_gap 'systemctl kill --kill-whom=main --signal=KILL weft')
  local gaps="traffic pauses for $restart ms in a restart, and for $crash ms after kill -9"
  [ "$crash" -lt $((restart + 500)) ] || fail "$gaps"
  expect host1 'systemctl show --property=NRestarts weft' NRestarts=1
  echo "ok      $gaps"
}

# Each host is in a cloud of its own. host1 also has a private network, and the others share a VPN.
linux_hosts() {
  local number
  start_over
  for number in 1 2 3; do behind_nat one-to-one "host$number" "$number"; done
  plug host1 eth1 storage 192.168.0.1
  plug host2 vpn0 vpn 100.64.0.2 1280
  plug host3 vpn0 vpn 100.64.0.3 1280
  boot_each host1 host2 host3
  on host1 'for cpu in $(seq "$(nproc)"); do systemd-run --quiet sha256sum /dev/zero; done'
  # "From outside host1's private network, the first join needs its public address."
  quick_start 198.51.100.1
  expect_mesh 'sleeve to 198.51.100.' host1 host2 host3
  expect host2 'ssh host1 cat /etc/weft/secret | cmp - /etc/weft/secret'
  echo "ok      Linux hosts, behind 1:1 NAT, with a second network and busy CPUs"

  follow < <(section 'Remove a host' docs/hosts.md)
  expect_mesh 'sleeve to 198.51.100.' host1 host2
  expect host3 '! { systemctl list-units --all; ip link; ls /usr/local/bin; } | grep weft'
  echo "ok      Remove a host"
}

data_centres() {
  start_over
  behind_nat one-to-one paris1 1
  behind_nat masquerade office1 2
  # Only UDP 6783 and SSH are open.
  ip netns exec edge1 nft 'insert rule edge in iifname outside tcp dport != 22 drop
    insert rule edge in iifname outside udp dport != 6783 drop'
  boot_each paris1 office1
  follow < <(section 'Between data centres')
  follow <<'PAGE'
```console
office1 # weft expose
paris1 # ssh "$(weft peer list | grep office1 | grep -Eo '\b10(\.[0-9]+){3}')" hostname
office1
```
PAGE
  expect_mesh 'sleeve to 198.51.100.' paris1 office1
  echo "ok      Between data centres, behind 1:1 NAT and masquerade"
}

compose() {
  local host
  three_hosts_on_a_lan
  plug laptop eth0 lan 192.0.2.100
  boot laptop
  for host in "${each[@]}"; do
    copy "$host" examples/docker/compose.yaml
    tar -C "$busybox" -c . | on "$host" 'docker import - busybox' >/dev/null
    # Debian 12 has Compose only as a separate program.
    on "$host" 'docker compose version' &>/dev/null ||
      on "$host" 'install /dev/stdin /usr/local/bin/docker' <<'END'
#!/bin/sh
if [ "$1" = compose ]; then shift; exec docker-compose "$@"; fi
exec /usr/bin/docker "$@"
END
  done
  quick_start
  expect host3 'docker run --network weft --dns 169.254.32.53 busybox ping -c 1 app'
  follow < <(section Compose)
  follow < <(section 'Example: a Compose service behind a VIP' docs/virtual-ips.md)
  expect_mesh 'sleeve to 192.0.2.' host1 host2 host3
  follow < <(section 'Remove a host' docs/hosts.md)
  expect laptop 'for visit in $(seq 10); do curl --fail --max-time 5 192.0.2.50; done'
  echo "ok      a Compose service behind a VIP, on a LAN"
}

# host2 gets its address, its default route and its DNS server from the LAN's router, by DHCP.
installed_host() {
  three_hosts_on_a_lan
  plug router eth0 lan 192.0.2.254
  name 192.0.2.80 wiki.example.org
  boot router
  use_networkd router <<'END'
[Network]
Address=192.0.2.254/24
DHCPServer=yes
[DHCPServer]
PoolOffset=2
PoolSize=1
DNS=192.0.2.254
END
  on router 'echo DNSStubListenerExtra=192.0.2.254 >>/etc/systemd/resolved.conf
    systemctl restart systemd-resolved'
  use_networkd host2 <<<$'[Network]\nDHCP=yes'
  expect host2 'ip route show default' 'proto dhcp'
  expect host2 'grep ^hosts: /etc/nsswitch.conf' 'resolve [!UNAVAIL=return]'

  quick_start
  expect_mesh 'sleeve to 192.0.2.' host1 host2 host3
  expect host2 'ip netns exec db getent ahostsv4 wiki.example.org' 192.0.2.80
  expect host2 'systemctl start weft-resolved; resolvectl status weft' '-LLMNR -mDNS'
  expect host3 'resolvectl revert weft; weft init --no-dns'
  expect host3 'systemctl start weft-resolved; resolvectl status weft' '-LLMNR -mDNS'
  expect host2 'weft uninstall --yes; test ! -e /etc/netns; getent ahostsv4 wiki.example.org'
  echo "ok      Linux hosts, as Debian installs them, with DHCP and nss-resolve"
}

# Nothing of the package runs any more when the purge removes the network.
purge() {
  start_over
  plug host1 eth0 lan 192.0.2.1
  boot_each host1
  copy host1 "$target"/dist/weft_*_"$(dpkg --print-architecture)".deb
  tar -C "$busybox" -c . | on host1 'docker import - busybox' >/dev/null
  expect host1 'dpkg --install weft_*.deb; weft init'
  expect host1 'docker run --detach --network weft busybox sleep 600'
  expect host1 'dpkg --purge weft' "removed the Docker network 'weft'"
  expect host1 '! { docker network ls; ip link; ss -lx; ls /etc /var/lib /var/log; } | grep weft'
  echo "ok      a purge of the package removes Docker's network"
}

# host3 is the DNS server of the LAN. host1 is configured with it, and host2 has it as a fallback.
names_on_the_host() {
  local action before
  local state='readlink /etc/resolv.conf; cat /etc/resolv.conf /run/systemd/resolve/resolv.conf'
  local others='resolvectl flush-caches; timeout 1 getent ahostsv4 wiki.example.org'
  local ours='timeout 10 sh -c "until ping -c 1 -W 1 db.weft.internal; do sleep 0.2; done"'
  local apply='>>/etc/systemd/resolved.conf; systemctl restart systemd-resolved'
  three_hosts_on_a_lan
  on host3 "echo 192.0.2.80 wiki.example.org >>/etc/hosts"
  on host3 "echo DNSStubListenerExtra=192.0.2.3 $apply"
  on host1 "echo DNS=192.0.2.3 $apply"
  on host2 "echo FallbackDNS=192.0.2.3 $apply"
  before=$(on host1 "$state")
  quick_start
  expect host2 "$others"
  expect host3 "$ours"
  for action in true 'systemctl restart systemd-resolved' 'systemctl restart weft' reboot \
    'systemctl stop systemd-resolved; systemctl restart weft; systemctl start systemd-resolved'; do
    if [ "$action" = reboot ]; then reboot host1; else expect host1 "$action"; fi
    expect host1 "$ours; $others"
    [ "$(on host1 "$state")" = "$before" ] || fail "after $action" "$(on host1 "$state")"
  done
  expect host1 "systemctl kill --signal=STOP weft; $others; systemctl kill --signal=CONT weft"
  expect host1 "weft uninstall --yes; $others"
  expect host1 '! { resolvectl; systemctl list-units --all; ls /etc/systemd/system; } | grep weft'
  echo "ok      the host resolves Weft's names through systemd-resolved, and others as before"
}

# nginx resolves its upstreams once, and stays down if that fails. The container is on the other
# host, which is cut off for every second boot.
nginx_at_boot() {
  local boot
  start_over
  for boot in 1 2; do
    plug "host$boot" eth0 lan "192.0.2.$boot"
    name "192.0.2.$boot" "host$boot"
  done
  boot_each host1 host2
  install_package host1 host2
  expect host2 'echo DNS=192.0.2.253 >>/etc/systemd/resolved.conf
    systemctl restart systemd-resolved'
  expect host1 'weft init; ip netns add web; weft attach web
    systemctl stop nginx; ip netns exec web nginx'
  expect host2 'ssh host1 weft token | weft join -
    echo "server { location / { proxy_pass http://web.weft.internal; } }" \
      >/etc/nginx/sites-enabled/default
    timeout 30 sh -c "until getent hosts web.weft.internal; do sleep 0.2; done"
    systemctl restart nginx'
  expect host2 'systemctl restart weft' # saves the names now
  for boot in $(seq 10); do
    if ((boot % 2)); then ip -n switches link set host1-eth0 down; fi
    reboot host2 || fail "a unit of host2 fails in boot $boot"
    expect host2 'systemctl is-active nginx; ! journalctl --boot | grep "ordering cycle"'
    ip -n switches link set host1-eth0 up
    expect host2 'curl --fail --max-time 5 --retry 20 --retry-delay 1 localhost' nginx
  done
  echo "ok      nginx on a Weft name starts in ten boots, also while no peer answers"
}

# systemd would break a cycle by dropping a job of its choice.
boot_order() {
  local root=$hosts/running/image
  local verify=(chroot "$root" systemd-analyze verify --man=no multi-user.target)
  start_over
  cp -a "$image" "$root"
  dpkg --root="$root" --install "$target"/dist/weft_*_"$(dpkg --print-architecture)".deb >/dev/null
  systemctl --quiet --root="$root" enable weft weft-docker docker nftables ufw firewalld
  # cloud-init's generator adds this link on a machine that has user data.
  systemctl --quiet --root="$root" add-wants multi-user.target cloud-init.target
  [[ $("${verify[@]}" 2>&1) != *cycle* ]] || fail "an ordering cycle" "$("${verify[@]}" 2>&1)"
  printf '[Unit]\nAfter=nss-lookup.target\n' >>"$root/lib/systemd/system/cloud-init.service"
  [[ $("${verify[@]}" 2>&1) = *cycle*weft* ]] || fail "the check misses an ordering cycle"
  echo "ok      the units have no ordering cycle with cloud-init, Docker or a firewall"
}

# The second mistake is one that only the service refuses.
refused_upgrade() {
  local mistake pid='systemctl show --property=MainPID --value weft' before
  start_over
  plug host1 eth0 lan 192.0.2.1
  boot_each host1
  install_package host1
  expect host1 'weft init; cp /etc/weft/weft.toml good.toml'
  for mistake in '$a later-setting = true' '/^secret-file/d'; do
    before=$(on host1 "$pid")
    expect host1 "sed -i '$mistake' /etc/weft/weft.toml; ! dpkg --install weft_*.deb" \
      $'weft: …weft.toml\nthe old one keeps running'
    [ "$(on host1 "$pid")" = "$before" ] || fail "the package has stopped the router"
    expect host1 'cp good.toml /etc/weft/weft.toml; WEFT_MTU=1 dpkg --configure --pending'
    expect host1 "[ \$($pid) != $before ]; weft status --wait"
  done
  expect host1 'echo "mtu = 1" >>/etc/weft/weft.toml; ! systemctl restart weft'
  expect host1 'journalctl --sync; journalctl --unit=weft --priority=err --lines=9' 'weft: …mtu'
  expect host1 'cp good.toml /etc/weft/weft.toml; dpkg --install weft_*.deb; weft status --wait'
  echo "ok      the package keeps a router whose successor would not start, until that is repaired"
}

use_system busybox
busybox=$image
[ $# -gt 0 ] || set -- busybox bookworm trixie
for system; do
  echo "$system"
  use_system "$system" libnss-myhostname
  two_hosts
  [ "$system" != busybox ] || continue
  package
  cloned_image
  refused_upgrade
  getting_started
  if [ "$system" = bookworm ]; then
    crash
    linux_hosts
    data_centres
    use_system "$system" cloud-init docker.io firewalld nftables ufw
    boot_order
    use_system "$system" systemd-resolved libnss-resolve nginx-light curl
    nginx_at_boot
    use_system "$system" docker.io docker-compose curl
  else
    use_system "$system" docker.io docker-cli docker-compose curl
  fi
  compose
  purge
  use_system --installed "$system" systemd-resolved
  installed_host
  names_on_the_host
done
