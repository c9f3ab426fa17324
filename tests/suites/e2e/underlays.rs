//! The choice of a path on ordinary hosts. `WEFT_SEEDS` sets how many underlays are drawn.

mod clouds;
mod interfaces;
mod two_networks;

use std::net::IpAddr;
use std::process::Command;
use std::time::Duration;

use anyhow::Result;
use weft_tests::Host;
use weft_tests::host::peer;

const LIMIT: Duration = Duration::from_secs(60);

fn shell(host: &Host, script: &str) -> Result<String> {
    host.netns()
        .execute(Command::new("sh").args(["-ec", script]), "", LIMIT)?
        .success(script)
}

/// Waits until one host sends frames directly to an address of the other that `is_right`.
fn wait_direct(from: &Host, to: &Host, is_right: impl Fn(IpAddr) -> bool) -> Result<()> {
    let what = format!("{} has the right path to {}", from.name(), to.name());
    let found = from.wait_status(&what, LIMIT, |status| {
        let peer = peer(status, to.name()).filter(|peer| peer["reachable"] == true);
        peer.and_then(|peer| peer["address"].as_str()?.parse().ok())
            .is_some_and(&is_right)
    });
    found.map(drop)
}
