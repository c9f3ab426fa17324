//! Adds our bridge to firewalld's `trusted` zone, over D-Bus.
//!
//! Only the runtime configuration is changed. firewalld discards that on a reload or restart, so
//! the bridge is added again each time. A bridge that the administrator has put into another zone
//! stays there. If this module fails, `weft status` still names the chain that drops our packets.

mod bus;

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{env, fs, io, thread};

use weft_fastpath::OtherFirewalls;
use weft_gossip::io::supervisor::Supervised;

use crate::io::clock;
use bus::{BUS, Bus, Object};

const ZONE: &str = "trusted";
const SERVICE: &str = "org.fedoraproject.FirewallD1";
const ZONES: Object = Object {
    service: SERVICE,
    path: "/org/fedoraproject/FirewallD1",
    interface: "org.fedoraproject.FirewallD1.zone",
};
/// The delay before reconnecting to the bus.
const RETRY: Duration = Duration::from_secs(1);

/// Starts a thread that keeps the bridge trusted until this process ends.
///
/// # Errors
/// Fails if the thread cannot be spawned.
pub fn keep_trusted(bridge: String) -> io::Result<()> {
    let work = move || {
        let _supervised = Supervised::blocking("the watcher of firewalld");
        loop {
            if let Err(error) = maintain_zone(&bridge) {
                tracing::trace!(%error, "no connection to D-Bus");
            }
            clock::pause(RETRY);
        }
    };
    thread::Builder::new()
        .name("firewalld".to_owned())
        .spawn(work)
        .map(drop)
}

/// Removes the bridge from the `trusted` zone, if firewalld is running and has the bridge in that
/// zone.
pub fn withdraw(bridge: &str) {
    let socket = socket();
    if let Ok(mut bus) = Bus::connect(&socket)
        && is_of_this_host(&socket)
    {
        let answer = bus.call(&ZONES, "removeInterface", &[ZONE, bridge]);
        tracing::debug!(
            ?answer,
            "requested removal of the bridge from firewalld's trusted zone"
        );
    }
}

/// Adds the bridge to the zone now and after each start or reload of firewalld, until the
/// connection fails.
fn maintain_zone(bridge: &str) -> io::Result<()> {
    let socket = socket();
    let mut bus = Bus::connect(&socket)?;
    let started = format!(
        "type='signal',sender='{}',member='NameOwnerChanged',arg0='{SERVICE}'",
        BUS.service
    );
    let reloaded = format!("type='signal',sender='{SERVICE}',member='Reloaded'");
    for rule in [started, reloaded] {
        bus.call(&BUS, "AddMatch", &[&rule])?
            .map_err(io::Error::other)?;
    }
    loop {
        // An error reply, as when firewalld is not running, leaves the work to the next signal.
        let has_no_zone = bus
            .call(&ZONES, "getZoneOfInterface", &[bridge])?
            .is_ok_and(|zone| zone.is_empty());
        if has_no_zone && is_of_this_host(&socket) {
            match bus.call(&ZONES, "addInterface", &[ZONE, bridge])? {
                Ok(_) => tracing::info!(bridge, "added the bridge to firewalld's trusted zone"),
                Err(error) => {
                    tracing::warn!(
                        bridge,
                        error,
                        "failed to add the bridge to firewalld's trusted zone"
                    )
                }
            }
        }
        bus.wait_for_signal()?;
    }
}

/// Returns the path of the system bus.
fn socket() -> PathBuf {
    let address = env::var("DBUS_SYSTEM_BUS_ADDRESS").unwrap_or_default();
    let path = address
        .strip_prefix("unix:path=")
        .and_then(|rest| rest.split([',', ';']).next());
    path.unwrap_or("/run/dbus/system_bus_socket").into()
}

/// Whether the D-Bus daemon or firewalld runs in this network namespace. A router in a separate
/// namespace, as in the demo, can still reach the machine's system bus, but must not change the
/// machine's firewall.
fn is_of_this_host(socket: &Path) -> bool {
    /// `__SO_ACCEPTCON` in the column `Flags`, which marks a listening socket.
    const LISTENS: &str = "00010000";
    let sockets = fs::read("/proc/thread-self/net/unix").unwrap_or_default();
    let bus_is_here = String::from_utf8_lossy(&sockets).lines().any(|line| {
        let columns: Vec<&str> = line.split_whitespace().collect();
        let [_, _, _, LISTENS, .., path] = columns[..] else {
            return false;
        };
        Path::new(path).file_name() == socket.file_name()
    });
    bus_is_here || OtherFirewalls::include_firewalld()
}
