//! The router as a systemd service: it notifies the service manager when it is ready and when it stops.

use std::os::unix::net::UnixDatagram;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use weft_tests::scenario;

#[test]
fn the_service_manager_is_notified_when_the_router_is_ready_and_when_it_stops() -> Result<()> {
    scenario(|fabric| {
        let path = fabric.home().join("notify");
        let manager = UnixDatagram::bind(&path)?;
        manager.set_read_timeout(Some(Duration::from_secs(10)))?;
        let heard = || -> Result<String> {
            let mut bytes = [0; 64];
            let length = manager.recv(&mut bytes).context("nothing was heard")?;
            Ok(String::from_utf8_lossy(&bytes[..length]).into_owned())
        };
        let mut host = fabric.host("host1")?;
        host.set_environment("NOTIFY_SOCKET", &path.to_string_lossy());
        // It does not wait for peers: a service that takes too long to start would be killed.
        host.launch(&["10.99.0.99"])?;
        ensure!(heard()? == "READY=1\n");
        host.expect(&["status"])?;
        host.terminate()?;
        ensure!(heard()? == "STOPPING=1\n");
        Ok(())
    })
}

#[test]
fn the_watchdog_is_fed_again_and_again() -> Result<()> {
    scenario(|fabric| {
        let path = fabric.home().join("notify");
        let manager = UnixDatagram::bind(&path)?;
        manager.set_read_timeout(Some(Duration::from_secs(30)))?;
        let mut host = fabric.host("host1")?;
        host.set_environment("NOTIFY_SOCKET", &path.to_string_lossy());
        host.set_environment("WATCHDOG_USEC", "400000");
        host.launch(&[])?;
        for expected in ["READY=1\n", "WATCHDOG=1\n", "WATCHDOG=1\n", "WATCHDOG=1\n"] {
            let mut bytes = [0; 64];
            let length = manager.recv(&mut bytes).context("nothing was heard")?;
            ensure!(&bytes[..length] == expected.as_bytes(), "expected {expected}");
        }
        host.kill()
    })
}
