//! `weft name`, and the names of containers that have stopped.

use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Result, ensure};
use weft_tests::dns::{Resolver, addresses, use_local_resolver};
use weft_tests::host::mesh;
use weft_tests::{deadline, scenario};

const SOON: Duration = Duration::from_secs(20);
const GUIDE: &str = include_str!("../../../docs/dns.md");
const NAS: Ipv4Addr = Ipv4Addr::new(192, 168, 1, 50);
const LAB: Ipv4Addr = Ipv4Addr::new(192, 168, 1, 60);
/// What the host's resolver answers for every name.
const PUBLIC: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 1);

#[test]
fn names_of_machines_and_of_stopped_containers_hold_on_all_hosts_and_after_a_crash() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        use_local_resolver(fabric, &mut hosts[1])?;
        let resolver = Resolver::start(&hosts[1], Ipv4Addr::LOCALHOST, PUBLIC)?;
        mesh(&mut hosts, &[])?;
        let [admin, other] = &mut hosts[..] else {
            unreachable!()
        };
        let client = fabric.container("client")?;
        let db = fabric.container("db")?;
        let [client_path, db_path] = [&client, &db].map(|one| one.netns().name().to_owned());
        other.expect(&["attach", "--namespace", "ai", &client_path])?;
        other.expect(&["attach", "--namespace", "shop", "--name", "db", &db_path])?;
        let wait = |name: &str, expected: &[Ipv4Addr]| {
            let resolves = || Ok(addresses(client.netns(), name)? == expected);
            deadline::until_true(&format!("{name} is {expected:?}"), SOON, resolves).map(drop)
        };
        let as_in_guide = |line: &str| {
            let command = line.replace('\'', "");
            let printed = admin.expect(&Vec::from_iter(command.split(' ')))?;
            let block = format!("# weft {line}\n{}\n", printed.trim());
            ensure!(GUIDE.contains(&block), "the guide lacks {block}");
            Ok(())
        };

        as_in_guide("name nas 192.168.1.50")?;
        as_in_guide("name '*.lab.example' 192.168.1.60 fd00::60")?;
        wait("nas", &[NAS])?;
        wait("a.b.lab.example", &[LAB])?;
        wait("lab.example", &[PUBLIC])?;
        wait("openrouter.ai", &[PUBLIC])?;

        let is_known = || Ok(admin.expect(&["status", "names"])?.contains("db.shop"));
        deadline::until_true("the admin knows db", SOON, is_known)?;
        let before = other.expect(&["name"])?;
        ensure!(
            before.contains("nas") && before.contains("fd00::60"),
            "{before}"
        );
        for (line, code, reason) in [
            ("db 192.0.2.1", 1, "a container is called db"),
            ("db.shop 192.0.2.1", 1, "a container is called db.shop"),
            ("*.com 192.0.2.1", 2, "labels"),
            ("192.0.2.1 printer", 2, "number"),
            ("printer 0.0.0.0", 2, "unicast"),
            ("printer", 2, "address"),
        ] {
            let outcome =
                admin.weft(&Vec::from_iter(["name"].into_iter().chain(line.split(' '))))?;
            ensure!(
                outcome.code == code && outcome.stderr.contains(reason),
                "{outcome:?}"
            );
        }
        ensure!(admin.expect(&["name"])? == before);
        as_in_guide("name --remove nas")?;
        wait("nas", &[PUBLIC])?;

        other.expect(&["detach", &db_path])?;
        wait("db.shop", &[])?;
        let is_saved = || {
            let file = std::fs::read(other.state_dir().join("names"))?;
            Ok(file.windows(4).any(|bytes| bytes == b"shop"))
        };
        deadline::until_true("the name is saved", SOON, is_saved)?;
        other.kill()?;
        other.launch(&[])?;
        other.wait_ready()?;
        wait("a.lab.example", &[LAB])?;
        wait("db.shop", &[])?;
        ensure!(resolver.heard("shop") == 0, "db.shop has left");
        Ok(())
    })
}
