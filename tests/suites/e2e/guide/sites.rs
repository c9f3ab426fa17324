//! The networks of `docs/multi-site.md`, each behind the NATs and firewalls that the page
//! describes.

use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Result, ensure};
use weft_tests::wan::{Edge, Wan};
use weft_tests::{Machine, deadline, scenario, unpacked};

use super::{copy_archive, page};

/// What the page expects on each host. The names of the hosts come on the standard input.
const PREPARE: &str = "set -e; cp $PWD/weft /usr/local/bin/; cat >> /etc/hosts";
const GUIDE: &str = "docs/multi-site.md";

/// Follows the sections of pages on sites with these names, numbers of hosts, and edges.
fn follow(sections: &[(&str, &str)], sites: &[(&str, usize, Edge)]) -> Result<()> {
    let mut steps = Vec::new();
    for (path, heading) in sections {
        steps.extend(page::section(path, heading)?);
    }
    scenario(|fabric| {
        let mut hosts = Vec::new();
        for (segment, (site, count, _)) in (0..).zip(sites) {
            for number in 1..=*count {
                hosts.push(fabric.host_on(&format!("{site}{number}"), &[segment])?);
            }
        }
        let wan = Wan::new(fabric, &hosts)?;
        wan.allow_only(&[6783])?;
        (0..)
            .zip(sites)
            .try_for_each(|(site, (_, _, edge))| wan.set_edge(site, *edge))?;
        let mut names = String::new();
        for host in &hosts {
            let name = host.name();
            names += &format!(
                "\n{} {name}\n{} {name}.example.org\n",
                host.address(),
                wan.public_address(host)
            );
        }
        let machines = hosts
            .into_iter()
            .map(|host| Machine::start(fabric, host))
            .collect::<Result<Vec<_>>>()?;
        for machine in &machines {
            machine
                .run(PREPARE, &names)?
                .success("installing the program")?;
        }
        steps.iter().try_for_each(|step| step.follow(&machines))
    })
}

#[test]
fn a_second_site_joins_with_the_lines_of_the_readme() -> Result<()> {
    let steps = page::section("README.md", "### Between data centres")?;
    scenario(|fabric| {
        let hosts = [
            fabric.host_on("paris1", &[0])?,
            fabric.host_on("office1", &[1])?,
        ];
        let wan = Wan::new(fabric, &hosts)?;
        wan.allow_only(&[6783])?;
        wan.set_edge(0, Edge::OneToOne)?;
        let public = wan.public_address(&hosts[0]);
        wan.set_edge(1, Edge::Nat)?;
        let machines = hosts
            .into_iter()
            .map(|host| Machine::start(fabric, host))
            .collect::<Result<Vec<_>>>()?;
        machines
            .iter()
            .try_for_each(|machine| copy_archive(machine, "weft"))?;
        machines[1].shell(&format!("echo {public} paris1.example.org >> /etc/hosts"))?;
        steps.iter().try_for_each(|step| step.follow(&machines))?;
        log_in(&machines[0], &machines[1])
    })
}

/// Logs in with OpenSSH at the address that `peer list` shows, which takes `weft expose`.
fn log_in(client: &Machine, server: &Machine) -> Result<()> {
    let name = server.host().name();
    let programs = unpacked::environment()?;
    server.shell(&format!(
        "{programs}; cd /run/fabric; ssh-keygen -q -t ed25519 -N '' -f key
         mkdir -p /run/sshd; echo sshd:x:65534:65534::/run/sshd: >> /etc/passwd
         $(command -v sshd) -f /dev/null -h $PWD/key \
           -o AuthorizedKeysFile=$PWD/key.pub -o StrictModes=no"
    ))?;
    let (address, _) = deadline::until("the address is listed", Duration::from_secs(20), || {
        let column = client.shell(&format!(
            "weft peer list | awk '$1 == \"{name}\" {{ print $3; exit }}' | tr -d '()'"
        ))?;
        Ok(column.trim().parse::<Ipv4Addr>().ok())
    })?;
    let ssh = |seconds| {
        client.shell(&format!(
            "{programs}; ssh -F none -i /run/fabric/key -o StrictHostKeyChecking=no \
             -o UserKnownHostsFile=/dev/null -o ConnectTimeout={seconds} {address} hostname"
        ))
    };
    ensure!(ssh(2).is_err(), "the address is open before `weft expose`");
    server.shell("weft expose")?;
    ensure!(ssh(30)?.trim() == name);
    Ok(())
}

#[test]
fn two_clouds() -> Result<()> {
    follow(
        &[(GUIDE, "## Two clouds")],
        &[("paris", 3, Edge::OneToOne), ("tokyo", 3, Edge::OneToOne)],
    )
}

#[test]
fn an_office_behind_nat() -> Result<()> {
    follow(
        &[
            (GUIDE, "## An office behind NAT"),
            ("docs/routed-subnets.md", "## Announce a subnet"),
        ],
        &[("paris", 1, Edge::Public), ("office", 2, Edge::Nat)],
    )
}

#[test]
fn two_sites_behind_nat() -> Result<()> {
    follow(
        &[(GUIDE, "## Two sites behind NAT")],
        &[("lyon", 1, Edge::Nat), ("nice", 1, Edge::Nat)],
    )
}

#[test]
fn a_hub_with_spokes() -> Result<()> {
    follow(
        &[(GUIDE, "## Hub and spoke")],
        &[
            ("hub", 2, Edge::Public),
            ("shop", 1, Edge::Nat),
            ("depot", 1, Edge::Nat),
        ],
    )
}

#[test]
fn a_running_cluster_gets_its_second_site() -> Result<()> {
    follow(
        &[(GUIDE, "## Adding a site")],
        &[("paris", 2, Edge::Public), ("tokyo", 1, Edge::Nat)],
    )
}
