//! The router as a systemd service: it notifies the service manager when it is ready, while it
//! works, and when it stops.
//!
//! `tests/package/guest.sh` has the same with systemd itself.

use std::os::unix::net::UnixDatagram;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use weft_tests::deadline::until_true;
use weft_tests::stall::Stall;
use weft_tests::{Fabric, Host, scenario};

const SOON: Duration = Duration::from_secs(30);
const WATCHDOG_TIMEOUT: Duration = Duration::from_secs(2);
const FEED: &str = "WATCHDOG=1\n";

/// Stands in for systemd.
struct Manager(UnixDatagram);

impl Manager {
    fn of(fabric: &Fabric, host: &mut Host) -> Result<Self> {
        let path = fabric.home().join("notify");
        host.set_environment("NOTIFY_SOCKET", &path.to_string_lossy());
        Ok(Self(UnixDatagram::bind(&path)?))
    }

    fn with_watchdog(fabric: &Fabric, host: &mut Host) -> Result<Self> {
        host.set_environment("WATCHDOG_USEC", &WATCHDOG_TIMEOUT.as_micros().to_string());
        Self::of(fabric, host)
    }

    fn next(&self, limit: Duration) -> Result<String> {
        let mut bytes = [0; 64];
        self.0.set_read_timeout(Some(limit))?;
        let length = self.0.recv(&mut bytes).context("nothing was heard")?;
        Ok(String::from_utf8_lossy(&bytes[..length]).into_owned())
    }

    fn expect(&self, expected: &str) -> Result<()> {
        let heard = self.next(SOON)?;
        ensure!(heard == expected, "heard {heard:?} instead of {expected:?}");
        Ok(())
    }
}

#[test]
fn the_service_manager_is_notified_when_the_router_is_ready_and_when_it_stops() -> Result<()> {
    scenario(|fabric| {
        let mut host = fabric.host("host1")?;
        let manager = Manager::of(fabric, &mut host)?;
        // It does not wait for peers: a service that takes too long to start would be killed.
        host.launch(&["10.99.0.99"])?;
        manager.expect("READY=1\n")?;
        host.expect(&["status"])?;
        host.terminate()?;
        manager.expect("STOPPING=1\n")
    })
}

#[test]
fn the_watchdog_fires_when_one_thread_hangs() -> Result<()> {
    scenario(|fabric| {
        let mut host = fabric.host("host1")?;
        let manager = Manager::with_watchdog(fabric, &mut host)?;
        let stall = Stall::enable(fabric, &mut host)?;
        host.launch(&["--gateway"])?;
        manager.expect("READY=1\n")?;
        for thread in ["weft", "weft-data", "weft-timers", "weft-dns", "weft-quic"] {
            let has_fired = || Ok(manager.next(WATCHDOG_TIMEOUT).is_err());
            stall.during(thread, || {
                until_true(&format!("{thread} is missed"), SOON, has_fired).map(drop)
            })?;
            manager.expect(FEED)?;
        }
        ensure!(host.log()?.contains("the DNS server does not respond"));
        host.kill()
    })
}

#[test]
fn the_watchdog_is_fed_while_the_disk_hangs() -> Result<()> {
    scenario(|fabric| {
        let mut host = fabric.host("host1")?;
        let manager = Manager::with_watchdog(fabric, &mut host)?;
        let stall = Stall::enable(fabric, &mut host)?;
        host.launch(&[])?;
        manager.expect("READY=1\n")?;
        stall.during("disk", || {
            let unsaved = host.weft(&["ipam", "allocate", "--id", "one", "--timeout", "1s"])?;
            ensure!(unsaved.code == 4, "the disk does not hang: {unsaved:?}");
            while manager.next(Duration::from_millis(1)).is_ok() {}
            (0..16).try_for_each(|_| manager.expect(FEED))?;

            // For these, the control loop itself waits for the disk.
            for signal in [Signal::SIGHUP, Signal::SIGTERM] {
                host.process()?.signal(signal)?;
                let is_extended = || Ok(manager.next(SOON)?.starts_with("EXTEND_TIMEOUT_USEC="));
                until_true("the router asks for more time", SOON, is_extended)?;
            }
            host.kill()
        })
    })
}
