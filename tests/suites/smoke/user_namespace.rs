//! A router in a user namespace, where some kernels forbid the nftables payload writes that guard
//! VXLAN.

use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use weft_api::{Code, Severity};
use weft_tests::host::{DATAPATH_LIMIT, mesh, settle, wait_all_on};
use weft_tests::process::Process;
use weft_tests::{Fabric, Host, Netns, deadline, kernel, problems, scenario};

const LIMIT: Duration = Duration::from_secs(10);

/// Moves a host's NIC and its later routers into a network namespace that a new user namespace
/// owns.
fn confine(fabric: &Fabric, host: &mut Host) -> Result<(Process, Netns)> {
    let mut unshare = Command::new("unshare");
    unshare.args(["--map-root-user", "--net", "sleep", "infinity"]);
    let holder = Process::start(host.netns(), unshare, &fabric.home().join("unshare.log"))?;
    let pid = holder.pid();
    deadline::until_true("the namespaces exist", LIMIT, || {
        Ok(std::fs::read_to_string(format!("/proc/{pid}/comm"))? == "sleep\n")
    })?;
    let netns = Netns::of_process("confined", pid)?;
    host.netns().ip(&format!("link set dev eth0 netns {pid}"))?;
    netns.ip(&format!("addr add {}/24 dev eth0", host.address()))?;
    netns.ip("link set dev eth0 up")?;
    netns.ip("link set dev lo up")?;
    host.set_under(&[
        "nsenter",
        "--target",
        &pid.to_string(),
        "--user",
        "--net",
        "--preserve-credentials",
    ]);
    Ok((holder, netns))
}

fn allows_payload_writes(netns: &Netns) -> bool {
    let rules =
        "add table ip t\nadd chain ip t c\nadd rule ip t c ip ttl set 1\ndelete table ip t\n";
    kernel::nft(netns, rules).is_ok()
}

#[test]
fn a_router_does_without_a_datapath_rather_than_without_its_filter() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        let (_holder, netns) = confine(fabric, &mut hosts[0])?;
        let has_fastpath = allows_payload_writes(&netns);
        mesh(&mut hosts, &[])?;
        wait_all_on(&hosts, if has_fastpath { "fastpath" } else { "sleeve" })?;
        let filter = kernel::nft(&netns, "list table inet weft_latch-weft\n")?;
        ensure!(filter.contains("@boundary/mesh_tcp"), "{filter}");
        hosts[0].allocated("first")?;
        deadline::until_true("the router reports no error", LIMIT, || {
            Ok(problems::in_status(&hosts[0])?
                .iter()
                .all(|problem| problem.severity != Severity::Error))
        })?;
        if has_fastpath {
            return Ok(());
        }

        ensure!(
            netns.ip("link show type vxlan")?.is_empty(),
            "VXLAN is open without its rules"
        );
        hosts[0].wait_reason(&hosts[1], "sleeve", "user namespace", DATAPATH_LIMIT)?;
        let (warning, _) = deadline::until("a warning", LIMIT, || {
            problems::find(&hosts[0], Code::DatapathFailed)
        })?;
        ensure!(warning.remedy.text.contains("no-fastpath"), "{warning:?}");
        hosts[0].terminate()?;
        let peer = hosts[1].address().to_string();
        hosts[0].launch(&["--no-fastpath", &peer])?;
        settle(&mut hosts)?;
        wait_all_on(&hosts, "sleeve")?;
        problems::wait_ended(&hosts[0], Code::DatapathFailed)
    })
}
