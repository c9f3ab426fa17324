//! With the package's configuration files, systemd-networkd, udev and NetworkManager leave our
//! interfaces alone, even if they are configured to manage everything. The routers are stopped, so
//! they cannot undo a change. A foreign interface proves that the manager is active.

use anyhow::{Result, ensure};
use weft_tests::traffic::reaches;
use weft_tests::{System, host, scenario};

const PACKAGES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../packages");
/// Lists our interfaces with their bridge, their MAC addresses and their IPv4 addresses.
const OURS: &str = "ip -o link show group 2003134068; ip -o -4 address | grep ': w'";

fn leaves_us_alone(manage: impl Fn(&System) -> Result<()>) -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(1)?;
        host::mesh(&mut hosts, &[])?;
        let (mut one, mut two) = (fabric.container("c1")?, fabric.container("c2")?);
        hosts[0].expect(&["expose"])?;
        hosts[0].attach(&mut one)?;
        hosts[0].attach(&mut two)?;
        hosts[0].terminate()?;
        let system = System::boot(fabric, &hosts[0])?;
        system.run(&format!(
            "cp {PACKAGES}/05-weft.network {PACKAGES}/05-weft.link /usr/lib/systemd/network
             install -D -t /usr/lib/NetworkManager/conf.d {PACKAGES}/05-weft.conf
             ip link add other type veth peer name other-end; ip link set other-end up"
        ))?;
        system.wait("! ip link show group 2003134068 | grep NO-CARRIER")?;
        let before = system.run(OURS)?;
        ensure!(before.contains("master weft"), "{before}");
        manage(&system)?;
        let after = system.run(OURS)?;
        ensure!(before == after, "before:\n{before}after:\n{after}");
        ensure!(reaches(one.netns(), two.address())?);
        Ok(())
    })
}

#[test]
fn networkd_leaves_our_interfaces_alone() -> Result<()> {
    leaves_us_alone(|system| {
        system.run(
            r"printf '[Match]\nName=*\n[Network]\nAddress=192.0.2.7/32\n' \
              > /etc/systemd/network/10-all.network
              id systemd-network || systemd-sysusers systemd-network.conf",
        )?;
        let _networkd = system.start("/usr/lib/systemd/systemd-networkd")?;
        system.wait("ip address show other | grep 192.0.2.7")
    })
}

#[test]
fn udev_leaves_our_mac_addresses_alone() -> Result<()> {
    leaves_us_alone(|system| {
        let before = system.run("cat /sys/class/net/other/address")?;
        system.run(
            "echo 0123456789abcdef0123456789abcdef > /etc/machine-id
             for link in /sys/class/net/w* /sys/class/net/other; do
               udevadm test-builtin --action=add net_setup_link $link
             done",
        )?;
        ensure!(
            system.run("cat /sys/class/net/other/address")? != before,
            "udev has done nothing"
        );
        Ok(())
    })
}

#[test]
fn network_manager_leaves_our_interfaces_alone() -> Result<()> {
    leaves_us_alone(|system| {
        system.run(
            r"printf '[main]\nno-auto-default=*\n' > /etc/NetworkManager/NetworkManager.conf",
        )?;
        let _manager = system.start("NetworkManager --debug")?;
        system.wait(
            "nmcli connection add type ethernet connection.multi-connect multiple \
             ipv4.method manual ipv4.addresses 192.0.2.7/32",
        )?;
        system.wait("ip link set other up; ip address show other | grep 192.0.2.7")?;
        let ours = system.run("nmcli -t -f DEVICE,STATE device | grep ^w")?;
        ensure!(
            ours.lines().all(|line| line.ends_with(":unmanaged")),
            "{ours}"
        );
        Ok(())
    })
}
