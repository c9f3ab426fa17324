//! An administrator saves the output of `nft list ruleset`, and loads it at boot or by a reload.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};
use weft_tests::host::mesh;
use weft_tests::kernel::{check_saved_ruleset, drop_arriving, nft};
use weft_tests::policies::file::{WEB, apply};
use weft_tests::problems::{Code, follow_remedy, wait_problem};
use weft_tests::traffic::{reaches, wait_reaches};
use weft_tests::{Fabric, Host, deadline, scenario};

use super::policy_gaps::shell;

const SOON: Duration = Duration::from_secs(30);
const MORE_RULES: &str = "    - from: [{ipBlock: {cidr: 192.0.2.0/24, except: [192.0.2.8/30]}}, \
      {ipBlock: {cidr: '::/0'}}]
      ports: [{port: 80}, {port: 443}, {port: 5000, endPort: 5009, protocol: UDP}, {protocol: SCTP}]
  egress:
    - ports: [{port: 53, protocol: UDP}]
";
const FORWARD: &str = "table ip filter {
  chain FORWARD { type filter hook forward priority 0; policy drop; ct state invalid drop; }
}";

/// Returns a file that the host's router sees as `/etc/nftables.conf`.
fn own_config(fabric: &Fabric, host: &mut Host) -> Result<PathBuf> {
    let [etc, file] = ["etc", "nftables.conf"].map(|name| fabric.home().join(name));
    std::fs::create_dir(&etc)?;
    std::os::unix::fs::symlink(&file, etc.join("nftables.conf"))?;
    let mount = format!(
        "mount -t overlay -o lowerdir={}:/etc etc /etc && exec \"$@\"",
        etc.display()
    );
    host.set_under(&["unshare", "--mount", "sh", "-c", &mount, "sh"]);
    Ok(file)
}

/// Waits until the ruleset has all these texts, and returns it.
fn wait_rules(host: &Host, texts: &[&str]) -> Result<String> {
    for text in texts {
        deadline::until_true(text, SOON, || {
            Ok(shell(host, "nft list ruleset")?.contains(text))
        })?;
    }
    shell(host, "nft list ruleset")
}

fn wait_repaired(host: &Host) -> Result<()> {
    let is_repaired = || Ok(host.expect(&["doctor", "--plan"])?.contains("nothing"));
    deadline::until_true("the rules are current", SOON, is_repaired).map(drop)
}

#[test]
fn a_stale_copy_loads_and_is_replaced() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = [fabric.host_on("host1", &[0, 1])?, fabric.host("host2")?];
        let file = own_config(fabric, &mut hosts[0])?;
        hosts
            .iter_mut()
            .for_each(|host| host.set_secret("a secret of some length"));
        drop_arriving(hosts[0].netns(), "tcp dport 22")?;
        nft(hosts[0].netns(), FORWARD)?;
        let own_rules = shell(&hosts[0], "nft list ruleset")?;
        mesh(
            &mut hosts,
            &[
                "--ipv6-prefix",
                "fd00:32::/96",
                "--routed-subnets",
                "198.51.100.0/24",
            ],
        )?;
        let [host, peer] = &hosts;
        let [mut web, mut far] = [fabric.container("web")?, fabric.container("far")?];
        host.attach_with(&mut web, &["--name", "web"])?;
        peer.attach_with(&mut far, &["--name", "far"])?;
        let mut replica = fabric.container("replica")?;
        peer.attach_with(&mut replica, &["--name", "far"])?;
        host.expect(&["expose"])?;
        host.expect(&["publish", "10.99.1.50:80", "far:80"])?;
        host.expect(&["egress", "web", "10.99.1.51"])?;
        apply(fabric, host, &format!("{WEB}{MORE_RULES}"))?;
        // A denied packet adds elements to the dynamic sets.
        ensure!(
            !reaches(far.netns(), web.address())?,
            "the policy is not in force"
        );
        let saved = wait_rules(
            host,
            &[
                "weftviasleeve",
                "jump egress/",
                "jump subnets/",
                "flags owner",
            ],
        )?;
        check_saved_ruleset(host.netns())?;

        std::fs::write(&file, &saved)?;
        wait_problem(host, Code::SavedRules)?;
        let allow_far = "    - from: [{podSelector: {matchLabels: {name: far}}}]\n";
        apply(fabric, host, &format!("{WEB}{allow_far}{MORE_RULES}"))?;
        let mut late = fabric.container("late")?;
        host.attach(&mut late)?;
        nft(
            host.netns(),
            &format!("flush ruleset\n{}", saved.replace("dport 22", "dport 23")),
        )?;
        wait_repaired(host)?;
        wait_rules(host, &["tcp dport 23 drop", "weftviasleeve"])?;
        wait_reaches(far.netns(), web.address(), SOON)?;
        wait_reaches(late.netns(), far.address(), SOON)?;
        ensure!(
            !reaches(late.netns(), web.address())?,
            "the policy is not in force"
        );

        follow_remedy(host, Code::SavedRules)?;
        let left = std::fs::read_to_string(&file)?;
        ensure!(left == own_rules, "{left}");
        wait_rules(host, &["flags owner"]).map(drop)
    })
}

#[test]
fn the_rules_of_native_routing_load() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        nft(hosts[0].netns(), FORWARD)?;
        mesh(&mut hosts, &["--native-routing", "eth0"])?;
        // The map of next hops gets an element for the peer's VXLAN device.
        let saved = wait_rules(&hosts[0], &["fwd to", " . 0x677", "confirmed,dnat"])?;
        let booted = fabric.host("booted")?;
        // Linux before 6.16 needs the device of each hook.
        booted.netns().ip("link add weft-vx type bridge")?;
        nft(booted.netns(), &saved).map(drop)
    })
}
