//! The names and marks by which a router recognises the kernel objects of another version, and what
//! it does with nftables objects that only a later version knows.

use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use weft_fastpath::BridgeName;
use weft_fastpath::names::is_table_of;
use weft_fastpath::pipeline::TABLES;
use weft_tests::host::{attach_each, mesh};
use weft_tests::kernel::nft;
use weft_tests::{Fabric, Host, deadline, scenario};

const SOON: Duration = Duration::from_secs(30);
const POLICY: &str = r#"{"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
  "metadata": {"name": "all"},
  "spec": {"podSelector": {}}}"#;
const FAMILIES: [&str; 6] = ["inet", "ip", "ip6", "bridge", "netdev", "arp"];
/// Tables of other programs, and of the routers of other bridges.
const FOREIGN: [&str; 5] = [
    "weft",
    "myweft-weft",
    "weftlater-weft2",
    "weftlater-my-weft",
    "weft-later-weft",
];

fn shell(host: &Host, line: &str) -> Result<String> {
    host.netns()
        .execute(Command::new("sh").args(["-c", line]), "", SOON)?
        .success(line)
}

fn apply_policy(fabric: &Fabric, host: &Host) -> Result<()> {
    let file = fabric.home().join("policy.json");
    std::fs::write(&file, POLICY)?;
    host.expect(&["policy", "apply", &file.to_string_lossy()])
        .map(drop)
}

#[test]
fn the_tables_of_every_version_are_recognised() -> Result<()> {
    let bridge = BridgeName::default();
    let ids = TABLES.map(|table| table.id(&bridge));
    let names = ids.map(|id| format!("{} {}", id.family, id.name));
    for table in super::lines("kernel", "tables.txt")?.iter().chain(&names) {
        let name = table.rsplit(' ').next().unwrap_or_default();
        ensure!(is_table_of(name, &bridge), "{table} would stay for ever");
    }
    Ok(())
}

/// Where the objects that `host.txt` names in the tables of 0.1 are in the ruleset.
const MOVED: [(&str, &str); 2] = [
    ("weftpermit-weft ", "weft_latch-weft permit/"),
    ("weftpolicy-weft", "weft_latch-weft"),
];

/// In `host.txt`, a line that starts with `$` is a command. Its output must contain each of the
/// lines that follow.
#[test]
fn a_host_has_the_golden_names_and_marks() -> Result<()> {
    scenario(|fabric| {
        // Only host1 is on the LAN of the VIP, so it becomes the owner.
        let mut hosts = [fabric.host_on("host1", &[0, 1])?, fabric.host("host2")?];
        nft(
            hosts[0].netns(),
            "table ip filter { chain FORWARD { type filter hook forward priority 0; policy drop; \
             }; }",
        )?;
        mesh(&mut hosts, &["--native-routing", "eth0"])?;
        let mut web = fabric.container("web")?;
        hosts[0].attach_with(
            &mut web,
            &["--id", "c1", "--name", "web", "--address", "10.32.0.9/12"],
        )?;
        let mut db = fabric.container("db")?;
        hosts[1].attach_with(&mut db, &["--address", "10.32.0.10/12"])?;
        hosts[0].expect(&["expose"])?;
        hosts[0].expect(&["egress", "web", "10.99.1.51"])?;
        apply_policy(fabric, &hosts[0])?;

        let mut command = String::new();
        for line in super::lines("kernel", "host.txt")? {
            if let Some(next) = line.strip_prefix("$ ") {
                next.clone_into(&mut command);
                for (old, new) in MOVED {
                    command = command.replace(old, new);
                }
                continue;
            }
            let has_line =
                || Ok(shell(&hosts[0], &command).is_ok_and(|output| output.contains(&line)));
            let found = deadline::until_true(&line, SOON, has_line);
            ensure!(
                found.is_ok(),
                "`{command}` lacks {line:?}:\n{}",
                shell(&hosts[0], &command)?
            );
        }
        Ok(())
    })
}

/// Adds what a later version might leave: a table in each family, and more chains and sets in each
/// known table that no router owns.
fn add_later_objects(host: &Host) -> Result<()> {
    let mut rules = String::new();
    for table in shell(host, "nft list tables")?
        .lines()
        .filter(|table| is_ours(table))
    {
        if shell(host, &format!("nft list {table}"))?.contains("flags owner") {
            continue;
        }
        // A declaration of the table would try to clear its flags.
        let table = table.trim_start_matches("table ");
        rules += &format!(
            "add set {table} later-set {{ type mark; elements = {{ 1 }}; }}
             add chain {table} later-target
             add rule {table} later-target meta mark @later-set counter
             add rule {table} later-target meta mark {{ 2, 3 }} counter
             add map {table} later-map {{ type mark : verdict;
               elements = {{ 1 : jump later-target }}; }}
             add chain {table} later-chain
             add rule {table} later-chain meta mark vmap @later-map\n"
        );
    }
    for family in FAMILIES {
        rules +=
            &format!("table {family} weftlater-weft {{ chain later-chain {{ counter; }}; }}\n");
    }
    // A known name in another family.
    nft(
        host.netns(),
        &(rules + "table arp weft-weft { chain later-chain { counter; }; }\n"),
    )
    .map(drop)
}

fn is_ours(table: &str) -> bool {
    !FOREIGN.contains(&table.rsplit(' ').next().unwrap_or_default())
}

fn wait_later_objects_are_gone(host: &Host, tables: &[String]) -> Result<()> {
    let is_clean = || {
        Ok(!shell(host, "nft list ruleset")?.contains(" later-") && sorted_tables(host)? == tables)
    };
    let clean = deadline::until_true("only known objects are left", SOON, is_clean);
    ensure!(
        clean.is_ok(),
        "expected {tables:#?}:\n{}",
        shell(host, "nft list ruleset")?
    );
    host.wait_status("it has no error", SOON, |status| {
        !status["problems"]
            .to_string()
            .contains(r#""severity":"error""#)
    })
    .map(drop)
}

fn sorted_tables(host: &Host) -> Result<Vec<String>> {
    Ok(shell(host, "nft list tables | sort")?
        .lines()
        .map(str::to_owned)
        .collect())
}

#[test]
fn the_nftables_objects_of_a_later_version_are_removed_and_foreign_ones_stay() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(1)?;
        for name in FOREIGN {
            nft(hosts[0].netns(), &format!("add table inet {name}\n"))?;
        }
        let foreign = sorted_tables(&hosts[0])?;
        mesh(&mut hosts, &[])?;
        let _containers = attach_each(fabric, &hosts)?;
        let host = &mut hosts[0];
        apply_policy(fabric, host)?;
        let tables = sorted_tables(host)?;
        ensure!(
            tables.contains(&"table inet weft_latch-weft".to_owned()),
            "{tables:#?}"
        );

        // A rollback.
        host.terminate()?;
        add_later_objects(host)?;
        host.launch(&[])?;
        host.wait_ready()?;
        wait_later_objects_are_gone(host, &tables)?;

        // A saved ruleset is restored while the router runs.
        add_later_objects(host)?;
        wait_later_objects_are_gone(host, &tables)?;

        host.terminate()?;
        add_later_objects(host)?;
        host.expect(&[
            "reset",
            "--force",
            "--state-dir",
            &host.state_dir().to_string_lossy(),
        ])?;
        ensure!(
            sorted_tables(host)? == foreign,
            "{:#?}",
            sorted_tables(host)?
        );
        Ok(())
    })
}
