//! Runs every command of the guides on hosts like a reader's, and compares the output with the
//! pages.
//!
//! `WEFT_ARCHIVE` names an archive from `make release` to start from. Otherwise, the binary under
//! test is packed into one.

mod bridging;
mod moving;
pub(crate) mod page;
mod sites;

use anyhow::Result;
use weft_tests::{Machine, scenario};

/// Puts the release archive into root's home. The script starts in the directory of the binaries.
const COPY_ARCHIVE: &str = r#"if [ "$WEFT_ARCHIVE" ]; then cp "$WEFT_ARCHIVE" /root
else set -e; mkdir /run/weft-0; for name in $binaries; do strip -o /run/weft-0/$name $name; done
tar -C /run -c weft-0 | gzip -1 > /root/weft-0.tar.gz; rm -r /run/weft-0
fi"#;

/// Gives a machine an archive that has at least these binaries.
pub(crate) fn copy_archive(machine: &Machine, binaries: &str) -> Result<()> {
    machine
        .run(&format!("binaries='{binaries}'; {COPY_ARCHIVE}"), "")?
        .success("copying the archive")
        .map(drop)
}

fn follow(page: &str, headings: &[&str], hosts: usize) -> Result<()> {
    let steps = headings
        .iter()
        .map(|heading| page::section(page, heading))
        .collect::<Result<Vec<_>>>()?;
    scenario(|fabric| {
        let machines = Machine::several(fabric, hosts)?;
        machines
            .iter()
            .try_for_each(|machine| copy_archive(machine, "weft"))?;
        steps
            .iter()
            .flatten()
            .try_for_each(|step| step.follow(&machines))
    })
}

#[test]
fn every_command_of_the_first_steps_works_and_prints_what_the_page_shows() -> Result<()> {
    follow("docs/installation.md", &["## Set up a cluster"], 3)
}

#[test]
fn the_readme_alone_sets_up_containers_that_reach_each_other_by_name() -> Result<()> {
    follow("README.md", &["### Linux hosts"], 2)
}

#[test]
fn a_host_is_added_promoted_and_removed_as_the_guide_says() -> Result<()> {
    let section = |heading| page::section("docs/hosts.md", heading);
    scenario(|fabric| {
        let machines = Machine::several(fabric, 3)?;
        for machine in &machines {
            machine.shell("ln -s $PWD/weft /run/bin")?;
        }
        machines[0].shell("weft init")?;
        machines[2].shell("ssh host1 weft token | weft join -")?;
        let follow = |heading| {
            section(heading)?
                .iter()
                .try_for_each(|step| step.follow(&machines))
        };
        [
            "## Add a host",
            "## Promote or demote a host",
            "## Remove a host",
        ]
        .into_iter()
        .try_for_each(follow)?;

        let backup = machines[0].shell("cat /etc/weft/secret")?;
        machines[0].lose_disk()?;
        machines[0].run(
            "echo '192.0.2.2 host2' >> /etc/hosts; umask 077; cat > /root/BACKUP",
            &backup,
        )?;
        follow("## Restore an admin")?;
        machines[1]
            .shell("rm /etc/weft/secret; ssh host1 weft token | weft join -; weft status --wait")?;
        anyhow::ensure!(machines[1].host().status()?["peer"]["role"] == "member");
        Ok(())
    })
}
