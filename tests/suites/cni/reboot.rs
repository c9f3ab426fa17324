//! Runtimes send no DEL for containers that a reboot has ended.

use anyhow::{Result, ensure};
use serde_json::json;
use weft_tests::cni::{Attachment, Conflist, runtime};
use weft_tests::host::leases;
use weft_tests::{Host, scenario};

#[test]
fn a_reboot_frees_the_addresses_that_other_plugins_took_and_a_restart_does_not() -> Result<()> {
    scenario(|fabric| {
        let mut host = fabric.host("host1")?;
        let file = fabric.home().join("boot_id");
        let script = r#"mount --bind "$0" /proc/sys/kernel/random/boot_id && exec "$@""#;
        host.set_under(&[
            "unshare",
            "--mount",
            "sh",
            "-c",
            script,
            &file.to_string_lossy(),
        ]);
        let used_after_start = |host: &mut Host, boot: &str| -> Result<_> {
            std::fs::write(&file, boot)?;
            host.launch(&[])?;
            Ok(leases(&host.wait_ready()?))
        };
        ensure!(used_after_start(&mut host, "first")? == Some(0));
        let by_hand = host.allocated("printer")?;
        let containers = [fabric.container("bridge")?, fabric.container("macvlan")?];
        for container in &containers {
            let plugin = json!({
                "type": container.name(),
                "master": "eth0",
                "ipam": {"type": "weft-ipam"},
                "socket": host.socket(),
            });
            let list = Conflist::of("1.0.0", container.name(), json!([plugin]))?;
            runtime(fabric, &host)?
                .add(&list, &Attachment::new(container.name(), container.netns()))?;
        }
        for (boot, used) in [("first", 3), ("second", 1)] {
            host.kill()?;
            ensure!(
                used_after_start(&mut host, boot)? == Some(used),
                "in the {boot} boot"
            );
        }
        ensure!(host.lookup("printer")? == Some(by_hand));
        Ok(())
    })
}
