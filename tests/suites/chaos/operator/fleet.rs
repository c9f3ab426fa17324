//! The operator's machines, and what the operator knows about them.

use std::cell::RefCell;
use std::net::Ipv4Addr;

use anyhow::{Context as _, Result};
use weft_api::{Client, ListedToken, Request, Response, Role, Status};
use weft_tests::command::Outcome;
use weft_tests::host::first_address;
use weft_tests::traffic::{ECHO_PORT, Echo};
use weft_tests::{Fabric, Host, Machine, Netns};

pub(super) const VIP: Ipv4Addr = Ipv4Addr::new(10, 99, 0, 50);
const MACHINES: usize = 5;
/// A token lists this many hosts or more. With no fewer members, one of them is always there.
pub(super) const FEWEST_MEMBERS: usize = 3;

/// A container that was attached by `weft attach`.
pub(super) struct Attached {
    pub(super) name: String,
    pub(super) netns: Netns,
    pub(super) address: Ipv4Addr,
}

pub(super) struct Server {
    pub(super) machine: Machine,
    /// What the operator has made it; `None` if it should not be in the cluster.
    pub(super) role: Option<Role>,
    /// The container that every member has.
    pub(super) app: Option<Attached>,
    /// Its backend of the VIP.
    pub(super) web: Option<(Attached, Echo)>,
}

pub(super) struct Fleet {
    pub(super) servers: Vec<Server>,
    pub(super) visitor: Host,
    /// The reusable token in the launch template.
    pub(super) token: String,
    pub(super) token_id: String,
    /// The backup of `/etc/weft/secret`.
    pub(super) backup: String,
    containers: usize,
    history: RefCell<Vec<String>>,
}

impl Fleet {
    pub(super) fn start(fabric: &Fabric) -> Result<Self> {
        let server = |host| {
            Ok(Server {
                machine: Machine::start(fabric, host)?,
                role: None,
                app: None,
                web: None,
            })
        };
        let mut fleet = Self {
            servers: fabric
                .hosts(MACHINES)?
                .into_iter()
                .map(server)
                .collect::<Result<_>>()?,
            visitor: fabric.host("visitor")?,
            token: String::new(),
            token_id: String::new(),
            backup: String::new(),
            containers: 0,
            history: RefCell::default(),
        };
        fleet.weft(0, "init")?;
        fleet.servers[0].role = Some(Role::Admin);
        for at in 1..FEWEST_MEMBERS {
            fleet.rejoin(at, Role::Member)?.success("weft join")?;
            fleet.servers[at].role = Some(Role::Member);
        }
        fleet.renew_token_and_backup(0)?;
        fleet.add(FEWEST_MEMBERS)?;
        fleet.attach_apps()?;
        fleet.serve(FEWEST_MEMBERS)?;
        fleet.weft(0, &format!("publish {VIP}:{ECHO_PORT}/udp web:{ECHO_PORT}"))?;
        super::laws::check_all_works(&fleet)?;
        Ok(fleet)
    }

    pub(super) fn members(&self) -> impl Iterator<Item = usize> + Clone {
        (0..self.servers.len()).filter(|at| self.servers[*at].role.is_some())
    }

    pub(super) fn is_admin(&self, at: usize) -> bool {
        self.servers[at].role == Some(Role::Admin)
    }

    pub(super) fn admin_besides(&self, other: Option<usize>) -> Result<usize> {
        self.members()
            .find(|at| self.is_admin(*at) && Some(*at) != other)
            .context("there is no other admin")
    }

    /// Types a line on a machine, and notes it in the history.
    pub(super) fn run(&self, at: usize, line: &str, input: &str) -> Result<Outcome> {
        let machine = &self.servers[at].machine;
        let outcome = machine.run(line, input)?;
        let printed = format!("{:.300}{}", outcome.stdout, outcome.stderr);
        self.history
            .borrow_mut()
            .push(format!("{} # {line}\n{printed}", machine.host().name()));
        Ok(outcome)
    }

    /// Runs a command of `weft` that must succeed.
    pub(super) fn weft(&self, at: usize, arguments: &str) -> Result<String> {
        self.run(at, &format!("./weft {arguments}"), "")?
            .success(arguments)
    }

    /// The last commands, with their output.
    pub(super) fn history(&self) -> String {
        let history = self.history.borrow();
        history[history.len().saturating_sub(20)..].concat()
    }

    pub(super) fn status(&self, at: usize) -> Result<Status> {
        Ok(serde_json::from_value(
            self.servers[at].machine.host().status()?,
        )?)
    }

    pub(super) fn tokens(&self, at: usize) -> Result<Vec<ListedToken>> {
        let answer =
            Client::new(self.servers[at].machine.host().socket()).call(&Request::TokenList)?;
        let Response::Tokens(tokens) = answer else {
            anyhow::bail!("not a list of tokens: {answer:?}")
        };
        Ok(tokens)
    }

    pub(super) fn renew_token_and_backup(&mut self, admin: usize) -> Result<()> {
        let known = self.tokens(admin)?;
        self.token = self.weft(admin, "token --reusable --ttl 7d")?;
        let is_new = |token: &ListedToken| known.iter().all(|old| old.id != token.id);
        self.token_id = self
            .tokens(admin)?
            .into_iter()
            .find(is_new)
            .context("the token is not listed")?
            .id;
        self.backup = self.servers[admin].machine.shell("cat /etc/weft/secret")?;
        Ok(())
    }

    /// Joins a new member with the fleet's token.
    pub(super) fn add(&mut self, at: usize) -> Result<()> {
        self.run(at, "./weft join -", &self.token)?
            .success("joining with the fleet's token")?;
        self.servers[at].role = Some(Role::Member);
        Ok(())
    }

    /// Runs `weft join` with a new token of another admin.
    pub(super) fn rejoin(&self, at: usize, role: Role) -> Result<Outcome> {
        self.rejoin_through(self.admin_besides(Some(at))?, at, role)
    }

    pub(super) fn rejoin_through(&self, admin: usize, at: usize, role: Role) -> Result<Outcome> {
        let token = self.weft(
            admin,
            if role == Role::Admin {
                "token --admin"
            } else {
                "token"
            },
        )?;
        self.run(at, "./weft join -", &token)
    }

    /// Runs `weft init` with the backup, and these peers.
    pub(super) fn restore(&self, at: usize, peers: &str) -> Result<Outcome> {
        self.run(at, "install -m 600 /dev/stdin /root/backup", &self.backup)?;
        self.run(
            at,
            &format!("./weft init --secret-file /root/backup {peers}"),
            "",
        )
    }

    /// Starts the router as a service manager does, and waits until it answers or has ended.
    pub(super) fn launch(&self, at: usize) -> Result<()> {
        let line = "setsid ./weft launch &>> /var/log/weft.log &
            while kill -0 $! && ! ./weft status; do sleep 0.1; done &> /dev/null";
        self.run(at, line, "").map(drop)
    }

    pub(super) fn stop(&self, at: usize) -> Result<()> {
        self.run(
            at,
            "kill $(cat /var/lib/weft/lock); flock /var/lib/weft/lock true",
            "",
        )
        .map(drop)
    }

    /// The machine dies with its disk and its containers.
    pub(super) fn lose(&mut self, at: usize) -> Result<()> {
        let server = &mut self.servers[at];
        server.machine.lose_disk()?;
        server.role = None;
        server.app = None;
        server.web = None;
        Ok(())
    }

    /// Reinstalls the machines that are not in the cluster.
    pub(super) fn wipe_strangers(&mut self) -> Result<()> {
        let strangers = Vec::from_iter((0..MACHINES).filter(|at| self.servers[*at].role.is_none()));
        strangers.into_iter().try_for_each(|at| self.lose(at))
    }

    fn attach(&mut self, at: usize, flags: &str) -> Result<Attached> {
        self.containers += 1;
        let name = format!("c{}", self.containers);
        self.servers[at]
            .machine
            .shell(&format!("ip netns add {name}"))?;
        let address =
            first_address(&self.weft(at, &format!("attach --timeout 40s {flags} {name}"))?)?;
        Ok(Attached {
            netns: self.servers[at].machine.netns(&name)?,
            name,
            address,
        })
    }

    /// Gives each member without a container one.
    pub(super) fn attach_apps(&mut self) -> Result<()> {
        for at in Vec::from_iter(self.members().filter(|at| self.servers[*at].app.is_none())) {
            self.servers[at].app = Some(self.attach(at, "")?);
        }
        Ok(())
    }

    /// Starts a backend of the VIP on a member, unless it has one.
    pub(super) fn serve(&mut self, at: usize) -> Result<()> {
        if self.servers[at].web.is_none() {
            let web = self.attach(at, "--name web")?;
            let echo = Echo::start(&web.netns)?;
            self.servers[at].web = Some((web, echo));
        }
        Ok(())
    }

    /// Stops a member's backend of the VIP, if it has one.
    pub(super) fn drain(&mut self, at: usize) -> Result<()> {
        if let Some((web, _echo)) = self.servers[at].web.take() {
            self.weft(at, &format!("detach {}", web.name))?;
        }
        Ok(())
    }
}
