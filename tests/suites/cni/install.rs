//! What `weft cni install` writes, used as it is.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use weft_tests::cni::{Attachment, Conflist, Runtime, binary};
use weft_tests::traffic::wait_reaches;
use weft_tests::{Fabric, Host, host, scenario};

/// Installs the plugin into the test's `bin` and `conf` directories. Returns the list as a recent
/// runtime reads it.
fn install(fabric: &Fabric, host: &Host) -> Result<Conflist> {
    let word = |path: &Path| path.to_string_lossy().into_owned();
    let (bin, conf) = (fabric.home().join("bin"), fabric.home().join("conf"));
    let places = [
        "--bin-dir",
        &word(&bin),
        "--conf-dir",
        &word(&conf),
        "--from",
        &word(&binary()?),
    ];
    host.expect(&[&["cni", "install"], &places[..]].concat())?;
    Ok(Conflist::parse(&std::fs::read_to_string(
        conf.join("10-weft.conflist"),
    )?)?)
}

#[test]
fn the_installed_list_suits_a_recent_runtime_with_and_without_the_plugins_of_debian() -> Result<()>
{
    scenario(|fabric| {
        let mut host = fabric.host("host1")?;
        host.launch(&[])?;
        host.wait_ready()?;
        let bin = fabric.home().join("bin");
        let runtime = Runtime::new(host.netns(), &[&bin]);
        let container = fabric.container("c1")?;
        let ports = json!([{"hostPort": 8080, "containerPort": 80, "protocol": "tcp"}]);
        let attachment =
            Attachment::new("first", container.netns()).capability("portMappings", ports);
        for debian in [false, true] {
            if debian {
                for plugin in ["portmap", "bandwidth"] {
                    std::os::unix::fs::symlink(
                        Path::new("/usr/lib/cni").join(plugin),
                        bin.join(plugin),
                    )?;
                }
            }
            let list = install(fabric, &host)?;
            ensure!(list.plugins.len() == if debian { 2 } else { 1 }, "{list:?}");
            // Older versions have no STATUS, so the runtime assumes that the network is ready.
            if list.cni_version == "1.1.0" {
                runtime
                    .status(&list)
                    .with_context(|| format!("STATUS of {list:?}"))?;
            }
            runtime
                .add(&list, &attachment)
                .with_context(|| format!("ADD of {list:?}"))?;
            runtime.del(&list, &attachment)?;
        }
        Ok(())
    })
}

#[test]
fn a_host_reaches_the_pods_of_others_before_it_has_one() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        host::mesh(&mut hosts, &[])?;
        let mut far = fabric.container("far")?;
        hosts[1].attach(&mut far)?;
        install(fabric, &hosts[0])?;
        wait_reaches(hosts[0].netns(), far.address(), Duration::from_secs(10)).map(drop)
    })
}

#[test]
fn the_installed_loopback_needs_no_router_and_is_uninstalled() -> Result<()> {
    scenario(|fabric| {
        let host = fabric.host("host1")?;
        install(fabric, &host)?;
        let bin = fabric.home().join("bin");
        let runtime = Runtime::new(host.netns(), &[&bin]);
        let container = fabric.container("c1")?;
        let attachment = Attachment::new("first", container.netns());
        let list = json!({"cniVersion": "1.0.0", "name": "lo", "plugins": [{"type": "loopback"}]});
        let list = Conflist::parse(&list.to_string())?;

        container.netns().ip("link set lo down")?;
        runtime.add(&list, &attachment)?;
        ensure!(container.netns().ip("link show lo")?.contains(",UP"));
        runtime.check(&list, &attachment)?;
        container.netns().ip("link set lo down")?;
        ensure!(runtime.check(&list, &attachment).is_err());
        runtime.del(&list, &attachment)?;

        let bin_dir = format!("--bin-dir={}", bin.display());
        let conf_dir = format!("--conf-dir={}", fabric.home().join("conf").display());
        host.expect(&["cni", "uninstall", &bin_dir, &conf_dir])?;
        ensure!(std::fs::read_dir(&bin)?.count() == 0);
        Ok(())
    })
}
