//! The tasks of the guides, as an operator types them.

use std::time::Duration;

use anyhow::{Context as _, Result};
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, IteratorRandom as _};
use weft_api::Role;
use weft_tests::deadline;

use super::fleet::{FEWEST_MEMBERS, Fleet};

const FILES: [&str; 4] = [
    "/etc/weft/weft.toml",
    "/etc/weft/secret",
    "/var/lib/weft/state*",
    "/var/lib/weft/identity",
];
/// How long a command is repeated while it says "not now".
const RETRY: Duration = Duration::from_secs(30);

/// A task, with the index of the machine that it names.
#[derive(Clone, Copy, Debug)]
pub(super) enum Task {
    Add(usize),
    Drain(usize),
    /// `weft uninstall` there, and then `weft peer remove`.
    Retire(usize),
    /// `weft peer remove --force`, while the member goes on running.
    LockOut(usize),
    /// The machine dies, and only the remedy removes it.
    Lose(usize),
    /// `weft peer remove --unreachable`, while this member's router restarts.
    TidyUpDuringRestart(usize),
    Reinstall(usize),
    /// A spare machine boots from a copy of the original's disk.
    Clone {
        original: usize,
        copy: usize,
    },
    LoseFile(usize, &'static str),
    /// An admin is rebuilt, and gets the backup.
    Restore(usize),
    Promote(usize),
    /// This admin rotates the secret. No host may notice.
    Rotate(usize),
}

impl Task {
    /// Draws a task that the fleet allows.
    pub(super) fn draw(fleet: &Fleet, random: &mut StdRng) -> Result<Self> {
        let mut at = fleet
            .members()
            .choose(random)
            .context("there are no members")?;
        // What happens to the owner of the VIP matters most.
        if random.random_ratio(1, 3) {
            let owner = fleet.status(at)?.published.pop().and_then(|port| port.host);
            let is_owner =
                |at: &usize| owner.as_deref() == Some(fleet.servers[*at].machine.host().name());
            at = fleet.members().find(is_owner).unwrap_or(at);
        }
        let is_admin = fleet.is_admin(at);
        let is_dispensable = fleet.admin_besides(Some(at)).is_ok();
        let mut tasks = vec![
            Self::Drain(at),
            Self::LoseFile(at, FILES[random.random_range(0..FILES.len())]),
        ];
        tasks.extend(match is_admin {
            true => [Self::Restore(at), Self::Rotate(at)],
            false => [Self::Promote(at), Self::TidyUpDuringRestart(at)],
        });
        tasks.extend(is_dispensable.then_some(Self::Reinstall(at)));
        if let Some(spare) = fleet
            .servers
            .iter()
            .position(|server| server.role.is_none())
        {
            tasks.extend([
                Self::Add(spare),
                Self::Add(spare),
                Self::Clone {
                    original: at,
                    copy: spare,
                },
            ]);
        }
        if is_dispensable && fleet.members().count() > FEWEST_MEMBERS {
            tasks.extend([Self::Retire(at), Self::Lose(at)]);
            tasks.extend((!is_admin).then_some(Self::LockOut(at)));
        }
        tasks.choose(random).copied().context("there is no task")
    }

    /// The machine that may lose traffic.
    pub(super) fn host(self) -> Option<usize> {
        match self {
            Self::Add(at)
            | Self::Drain(at)
            | Self::Retire(at)
            | Self::LockOut(at)
            | Self::Lose(at)
            | Self::TidyUpDuringRestart(at)
            | Self::Reinstall(at)
            | Self::Clone { copy: at, .. }
            | Self::LoseFile(at, _)
            | Self::Restore(at)
            | Self::Promote(at) => Some(at),
            Self::Rotate(_) => None,
        }
    }

    /// Types the task's commands. Returns the message of the last one if that was refused with
    /// advice.
    pub(super) fn perform(self, fleet: &mut Fleet) -> Result<Option<String>> {
        match self {
            Self::Add(at) => fleet.add(at)?,
            Self::Drain(at) => fleet.drain(at)?,
            Self::Retire(at) => retire(fleet, at)?,
            Self::LockOut(at) => {
                fleet.drain(at)?;
                remove(fleet, at, &format!("--force {}", nickname(fleet, at)))?;
                fleet.servers[at].role = None;
            }
            Self::Lose(at) => fleet.lose(at)?,
            Self::TidyUpDuringRestart(at) => {
                fleet.stop(at)?;
                remove(fleet, at, "--unreachable")?;
                fleet.launch(at)?;
            }
            Self::Reinstall(at) => {
                fleet.lose(at)?;
                fleet.add(at)?;
                remove(fleet, at, &nickname(fleet, at))?;
            }
            Self::Clone { original, copy } => clone(fleet, original, copy)?,
            Self::LoseFile(at, file) => {
                fleet.stop(at)?;
                fleet.run(at, &format!("rm {file}"), "")?.success("rm")?;
                fleet.launch(at)?;
            }
            Self::Restore(at) => {
                fleet.lose(at)?;
                fleet.servers[at].role = Some(Role::Admin);
                let outcome = fleet.restore(at, "")?;
                return Ok((outcome.code != 0).then_some(outcome.stderr));
            }
            Self::Promote(at) => {
                fleet.rejoin(at, Role::Admin)?.success("weft join")?;
                fleet.servers[at].role = Some(Role::Admin);
            }
            Self::Rotate(admin) => rotate(fleet, admin)?,
        }
        Ok(None)
    }
}

fn nickname(fleet: &Fleet, at: usize) -> String {
    fleet.servers[at].machine.host().name().to_owned()
}

/// Runs `weft peer remove` on an admin. It refuses until it has noticed that the host is gone.
fn remove(fleet: &Fleet, at: usize, arguments: &str) -> Result<()> {
    let admin = fleet.admin_besides(Some(at))?;
    let attempt = || {
        deadline::pause(Duration::from_millis(500));
        fleet
            .weft(admin, &format!("peer remove {arguments}"))
            .map(Some)
    };
    deadline::until("the removal", RETRY, attempt).map(drop)
}

fn retire(fleet: &mut Fleet, at: usize) -> Result<()> {
    let name = fleet.status(at)?.peer.name;
    fleet.weft(at, "uninstall --yes")?;
    // Only a new secret locks an admin out.
    if !fleet.is_admin(at) {
        remove(fleet, at, &name)?;
    }
    fleet.lose(at)
}

fn clone(fleet: &mut Fleet, original: usize, copy: usize) -> Result<()> {
    const DISK: &str = "/run/fabric/disk.tar";
    // A file that the router writes meanwhile is torn, as in the snapshot of a running machine.
    fleet.run(
        original,
        &format!("tar -C / -cf {DISK} etc/weft var/lib/weft"),
        "",
    )?;
    fleet
        .run(copy, &format!("tar -C / -xf {DISK}"), "")?
        .success("tar")?;
    fleet.servers[copy].role = fleet.servers[original].role;
    fleet.launch(copy)
}

fn rotate(fleet: &mut Fleet, admin: usize) -> Result<()> {
    fleet.weft(admin, "secret rotate")?;
    let others = Vec::from_iter(fleet.members().filter(|at| *at != admin));
    for at in &others {
        let role = fleet.servers[*at].role.context("it is a member")?;
        fleet
            .rejoin_through(admin, *at, role)?
            .success("weft join")?;
    }
    for at in [admin]
        .into_iter()
        .chain(others)
        .filter(|at| fleet.is_admin(*at))
    {
        deadline::until("the retirement", RETRY, || {
            fleet.weft(at, "secret retire").map(Some)
        })?;
    }
    fleet.renew_token_and_backup(admin)
}
