//! The physical LAN of `docs/overlay.md`.
//!
//! ```text
//!   host1 ══ sleeve ══ host2 ── web
//!     └──────┬───────────┘
//!          robot
//! ```

use std::time::Duration;

use anyhow::{Result, ensure};
use weft_tests::{Machine, deadline, scenario, unpacked};

use super::page::{self, shell};

/// Installs Weft and the programs of the page. Avahi runs as root and without D-Bus.
const INSTALL: &str = r#"set -e; ln -s $PWD/weft /usr/local/bin/
for program in mdns-scan ddsperf 'avahi-daemon --no-drop-root --no-chroot --no-rlimits'; do
  printf '#!/bin/sh\n%s\nexec %s "$@"\n' "$environment" "$program" |
    install /dev/stdin /usr/local/bin/${program%% *}
done
mkdir -p /etc/avahi
printf '[server]\nenable-dbus=no\n[publish]\npublish-workstation=yes\n' \
  > /etc/avahi/avahi-daemon.conf
echo avahi:x:0:0::/:/bin/false >> /etc/passwd; echo avahi:x:0: >> /etc/group"#;

#[test]
fn two_hosts_join_a_lan_without_a_loop_and_carry_mdns_and_dds() -> Result<()> {
    let steps = page::section("docs/overlay.md", "## Join a physical LAN")?;
    scenario(|fabric| {
        let mut machines = Vec::new();
        for (name, segments) in [("host1", &[0, 1][..]), ("host2", &[0, 1]), ("robot", &[1])] {
            let machine = Machine::start(fabric, fabric.host_on(name, segments)?)?;
            machine
                .run(
                    &format!("environment='{}'; {INSTALL}", unpacked::environment()?),
                    "",
                )?
                .success("installing")?;
            shell(&machine, "ip -4 address flush dev eth1")?;
            machines.push(machine);
        }
        shell(
            &machines[2],
            "ip link set eth1 down && ip link set eth1 name eth0 up",
        )?;
        let hosts = &machines[..2];
        for (host, peer) in hosts.iter().zip(hosts.iter().rev()) {
            shell(
                host,
                &format!(
                    "weft launch --secret-file none --no-fastpath {} &> weft.log &",
                    peer.host().address()
                ),
            )?;
        }
        for step in &steps {
            step.follow(if step.host.is_some() {
                &machines
            } else {
                hosts
            })?;
        }
        deadline::until_true("STP blocks one port", Duration::from_secs(10), || {
            let ports = hosts
                .iter()
                .map(|host| shell(host, "bridge -n lan link"))
                .collect::<Result<String>>()?;
            Ok(ports.matches("state blocking").count() == 1
                && ports.matches("state forwarding").count() == 3)
        })?;
        for host in hosts {
            let status = shell(host, "weft status")?;
            ensure!(!status.contains("-limit"), "{status}");
        }
        Ok(())
    })
}
