//! One host: a namespace on the underlay in which `weft` runs as a user would run it.

mod answer;
mod datapath;
mod mesh;
mod setup;

pub use answer::{address_in, connection, first_address, leases, peer, reachable};
pub use datapath::{DATAPATH_LIMIT, wait_all_on};
pub use mesh::{attach_each, mesh, relays, settle, wait_ring};
pub use setup::cluster;

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use nix::sys::signal::Signal;
use serde_json::Value;
use weft_api::Token;
use weft_api::{Client, Request, Response};

use crate::command::Outcome;
use crate::container::Container;
use crate::deadline;
use crate::netns::Netns;
use crate::process::Process;
use crate::timing::Mode;

/// The timeout of a client command. It exceeds the product's own timeouts.
const CLIENT_LIMIT: Duration = Duration::from_secs(45);
/// How long a router may take to become ready.
const READY_LIMIT: Duration = Duration::from_secs(15);

/// A host, and its router while one runs.
#[derive(Debug)]
pub struct Host {
    name: String,
    addresses: Vec<Ipv4Addr>,
    home: PathBuf,
    log: PathBuf,
    binary: Option<PathBuf>,
    secret: Option<String>,
    /// Whether a launch without a secret turns encryption off, without which it is refused.
    is_open: bool,
    capture: Option<String>,
    clock: i64,
    under: Vec<String>,
    environment: Vec<(String, String)>,
    router: Option<Process>,
    netns: Netns,
}

impl Host {
    pub(crate) fn new(
        name: &str,
        netns: Netns,
        addresses: Vec<Ipv4Addr>,
        home: &Path,
    ) -> Result<Self> {
        let log = home.join(format!("{name}.log"));
        let home = home.join(name);
        std::fs::create_dir_all(&home)?;
        Ok(Self {
            name: name.to_owned(),
            addresses,
            home,
            log,
            binary: None,
            secret: None,
            is_open: true,
            capture: None,
            clock: 0,
            under: Vec::new(),
            environment: Vec::new(),
            router: None,
            netns,
        })
    }

    /// Returns this host once more, for the router of a second cluster, with its own state.
    ///
    /// # Errors
    /// When its directory cannot be created.
    pub fn again(&self, name: &str) -> Result<Self> {
        Self::new(name, self.netns.clone(), self.addresses.clone(), &self.home)
    }

    /// The nickname its router gets.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The namespace.
    pub fn netns(&self) -> &Netns {
        &self.netns
    }

    /// The host's address on its first segment.
    pub fn address(&self) -> Ipv4Addr {
        self.addresses
            .first()
            .copied()
            .unwrap_or(Ipv4Addr::UNSPECIFIED)
    }

    /// Its addresses, one per segment.
    pub fn addresses(&self) -> &[Ipv4Addr] {
        &self.addresses
    }

    /// Uses this `weft` instead of [`binary`] for later launches and client commands.
    pub fn set_binary(&mut self, binary: &Path) {
        self.binary = Some(binary.to_owned());
    }

    /// Sets the secrets for later launches, one per line. Arbitrary text is padded into a valid
    /// secret; real secrets and `none` are kept unchanged.
    pub fn set_secret(&mut self, secret: &str) {
        let made = |line: &str| {
            if line == "none" || Token::Secret.is_named(line) {
                return line.to_owned();
            }
            let mut bytes = [0; 32];
            bytes
                .iter_mut()
                .zip(line.bytes())
                .for_each(|(byte, letter)| *byte = letter);
            Token::Secret.write(&bytes)
        };
        self.secret = Some(secret.lines().map(made).collect::<Vec<_>>().join("\n"));
    }

    /// Makes later launches omit the secret, without turning encryption off.
    pub fn unset_secret(&mut self) {
        self.secret = None;
        self.is_open = false;
    }

    /// Sets the capture method (`--capture`) for later launches, through its environment variable.
    pub fn set_capture(&mut self, capture: &str) {
        self.capture = Some(capture.to_owned());
    }

    /// Runs later launches in a time namespace whose monotonic clock is offset by `seconds`.
    pub fn set_clock(&mut self, seconds: i64) {
        self.clock = seconds;
    }

    /// Runs later launches under a wrapper command, for example one that drops capabilities.
    pub fn set_under(&mut self, words: &[&str]) {
        self.under = words.iter().map(|&word| word.to_owned()).collect();
    }

    /// Sets an environment variable for later launches.
    pub fn set_environment(&mut self, name: &str, value: &str) {
        self.environment.push((name.to_owned(), value.to_owned()));
    }

    /// The secret later launches use; empty when there is none.
    pub fn secret(&self) -> String {
        self.secret.clone().unwrap_or_default()
    }

    /// The state directory.
    pub fn state_dir(&self) -> PathBuf {
        self.home.join("state")
    }

    /// The API socket.
    pub fn socket(&self) -> PathBuf {
        self.home.join("weft.sock")
    }

    /// All that its routers have logged so far.
    ///
    /// # Errors
    /// When there is no log yet.
    pub fn log(&self) -> Result<String> {
        std::fs::read_to_string(&self.log).context("no log")
    }

    /// Starts a router with its own state directory, socket and nickname, and these further
    /// arguments. Returns at once: [`Self::wait_ready`] waits.
    ///
    /// # Errors
    /// When it cannot be started.
    pub fn launch(&mut self, arguments: &[&str]) -> Result<()> {
        let mut weft = self.launcher()?;
        weft.arg("launch")
            .args(["--nickname", &self.name])
            .arg("--state-dir")
            .arg(self.state_dir());
        weft.args(arguments);
        self.pass_secret(&mut weft);
        if let Some(capture) = &self.capture {
            weft.env("WEFT_CAPTURE", capture);
        }
        self.router = Some(Process::start(&self.netns, weft, &self.log)?);
        Ok(())
    }

    /// Runs a second router on this host until it exits. For launches that must fail.
    ///
    /// # Errors
    /// When it has not ended within ten seconds.
    pub fn launch_refused(&self, arguments: &[&str]) -> Result<Outcome> {
        let mut weft = self.named(Command::new(self.binary()?));
        weft.arg("launch").args(arguments);
        self.pass_secret(&mut weft);
        self.netns.execute(&mut weft, "", Duration::from_secs(10))
    }

    /// Gives a launch the secret, or else turns encryption off. A `--secret-file` among its
    /// arguments overrides both.
    fn pass_secret(&self, weft: &mut Command) {
        match &self.secret {
            Some(secret) => weft.env("WEFT_SECRET", secret),
            None => weft.env_remove("WEFT_SECRET"),
        };
        // The variable would override the config file of a host that is set up.
        if self.secret.is_none() && self.is_open && !self.is_set_up() {
            weft.env("WEFT_SECRET_FILE", "none");
        }
    }

    /// The `weft` command with this host's environment, clock offset and wrapper.
    fn launcher(&self) -> Result<Command> {
        let seconds = self.clock.to_string();
        let elsewhen = [
            "unshare",
            "--time",
            "--monotonic",
            &seconds,
            "--boottime",
            &seconds,
        ];
        let elsewhen = elsewhen
            .iter()
            .filter(|_| self.clock != 0)
            .map(|&word| word.to_owned());
        let mut words = elsewhen.chain(self.under.iter().cloned());
        let mut command = match words.next() {
            Some(program) => {
                let mut command = Command::new(program);
                command.args(words).arg(self.binary()?);
                command
            }
            None => Command::new(self.binary()?),
        };
        command.envs(self.environment.iter().map(|(name, value)| (name, value)));
        Ok(self.named(command))
    }

    fn binary(&self) -> Result<PathBuf> {
        self.binary.clone().map_or_else(binary, Ok)
    }

    fn named(&self, mut command: Command) -> Command {
        // Weft may be installed on this machine, with settings of its own.
        let config = if self.is_set_up() {
            self.config()
        } else {
            "/dev/null".into()
        };
        command
            .env("WEFT_SOCKET", self.socket())
            .env("WEFT_CONFIG", config)
            .env("NO_COLOR", "1");
        command
    }

    /// Runs a client command against this host's router.
    ///
    /// # Errors
    /// When it times out. A non-zero exit code is part of the [`Outcome`], not an error.
    pub fn weft(&self, arguments: &[&str]) -> Result<Outcome> {
        self.weft_from(&self.binary()?, arguments)
    }

    /// As [`Self::weft`], with another `weft` as the client.
    ///
    /// # Errors
    /// When it times out.
    pub fn weft_from(&self, binary: &Path, arguments: &[&str]) -> Result<Outcome> {
        let mut weft = self.named(Command::new(binary));
        weft.args(arguments);
        self.netns.execute(&mut weft, "", CLIENT_LIMIT)
    }

    /// Runs a client command that must succeed, and returns what it printed.
    ///
    /// # Errors
    /// When its exit code is not 0.
    pub fn expect(&self, arguments: &[&str]) -> Result<String> {
        self.weft(arguments)?
            .success(&format!("weft {} on {}", arguments.join(" "), self.name))
    }

    /// The status as `weft status -o json` prints it. Uses the API directly instead of spawning a
    /// process, because tests poll it fifty times a second.
    ///
    /// # Errors
    /// When no router answers.
    pub fn status(&self) -> Result<Value> {
        let answer = Client::new(self.socket())
            .within(CLIENT_LIMIT)
            .call(&Request::Status)?;
        let Response::Status(status) = answer else {
            bail!("not a status: {answer:?}")
        };
        Ok(serde_json::to_value(status)?)
    }

    /// The peer name of the router.
    ///
    /// # Errors
    /// When no router answers.
    pub fn peer_name(&self) -> Result<String> {
        let status = self.status()?;
        Ok(status["peer"]["name"]
            .as_str()
            .context("status has no peer.name")?
            .to_owned())
    }

    /// Waits until the router's status satisfies `holds`, and returns that status.
    ///
    /// # Errors
    /// When `limit` passes; the message holds the last status.
    pub fn wait_status(
        &self,
        what: &str,
        limit: Duration,
        holds: impl Fn(&Value) -> bool,
    ) -> Result<Value> {
        let mut last = Value::Null;
        let found = deadline::until(&format!("{}: {what}", self.name), limit, || {
            last = self.status()?;
            Ok(holds(&last).then(|| last.clone()))
        });
        found
            .map(|(status, _)| status)
            .with_context(|| format!("the last status was {last:#}"))
    }

    /// Waits until the router answers on its socket.
    ///
    /// # Errors
    /// On timeout.
    pub fn wait_answers(&self) -> Result<()> {
        let limit = Mode::current().timeout(READY_LIMIT);
        deadline::until_true(&format!("{} answers", self.name), limit, || {
            Ok(self.status().is_ok())
        })
        .map(drop)
    }

    /// Waits until the router is ready.
    ///
    /// # Errors
    /// When it is not ready in time or has ended.
    pub fn wait_ready(&mut self) -> Result<Value> {
        let (begin, limit) = (deadline::now(), Mode::current().timeout(READY_LIMIT));
        loop {
            if let Some(code) = self.process()?.ended()? {
                bail!(
                    "the router of {} ended with {code}:\n{}",
                    self.name,
                    self.log()?
                );
            }
            if let Ok(status) = self.status()
                && status["ready"] == true
            {
                return Ok(status);
            }
            if begin.elapsed() > limit {
                let said = self.weft(&["status"])?;
                bail!(
                    "{} is not ready after {limit:?}: {}{}",
                    self.name,
                    said.stdout,
                    said.stderr
                );
            }
            deadline::pause(Duration::from_millis(20));
        }
    }

    /// Waits until exactly these nicknames are known and reachable.
    ///
    /// # Errors
    /// On timeout.
    pub fn wait_reaches(&self, nicknames: &[&str], limit: Duration) -> Result<Value> {
        self.wait_status(&format!("reaches {nicknames:?}"), limit, |status| {
            let mut reached = reachable(status);
            let mut wanted: Vec<String> = nicknames.iter().map(|&name| name.to_owned()).collect();
            reached.sort();
            wanted.sort();
            reached == wanted
        })
    }

    /// The running router.
    ///
    /// # Errors
    /// When no router is running.
    pub fn process(&mut self) -> Result<&mut Process> {
        self.router
            .as_mut()
            .ok_or_else(|| anyhow!("no router on {}", self.name))
    }

    /// The running router process, read-only.
    ///
    /// # Errors
    /// When no router is running.
    pub fn running(&self) -> Result<&Process> {
        self.router
            .as_ref()
            .ok_or_else(|| anyhow!("no router on {}", self.name))
    }

    /// `kill -9`.
    ///
    /// # Errors
    /// When no router is running.
    pub fn kill(&mut self) -> Result<()> {
        self.router
            .take()
            .ok_or_else(|| anyhow!("no router on {}", self.name))
            .map(drop)
    }

    /// Sends SIGKILL to all routers before reaping any, so that they die at nearly the same time.
    ///
    /// # Errors
    /// When none was launched on one of them.
    pub fn kill_all(hosts: &mut [Self]) -> Result<()> {
        for host in hosts.iter_mut() {
            host.process()?.signal(Signal::SIGKILL)?;
        }
        hosts.iter_mut().try_for_each(Self::kill)
    }

    /// Sends SIGTERM, waits for the router to exit, and returns its exit code.
    ///
    /// # Errors
    /// When it does not end within ten seconds.
    pub fn terminate(&mut self) -> Result<i32> {
        let mut router = self
            .router
            .take()
            .ok_or_else(|| anyhow!("no router on {}", self.name))?;
        router.signal(Signal::SIGTERM)?;
        router.wait(Duration::from_secs(10))
    }

    /// Sends SIGSTOP: the process is suspended but its sockets stay open.
    ///
    /// # Errors
    /// When no router is running.
    pub fn freeze(&mut self) -> Result<()> {
        self.process()?.signal(Signal::SIGSTOP)
    }

    /// SIGCONT.
    ///
    /// # Errors
    /// When no router is running.
    pub fn thaw(&mut self) -> Result<()> {
        self.process()?.signal(Signal::SIGCONT)
    }

    /// Attaches a container and stores the allocated address in `container`.
    ///
    /// # Errors
    /// When `weft attach` fails or prints no address.
    pub fn attach(&self, container: &mut Container) -> Result<Ipv4Addr> {
        self.attach_with(container, &[])
    }

    /// Attaches a container with further arguments; the first address printed is remembered.
    ///
    /// # Errors
    /// When `weft attach` fails or prints no address.
    pub fn attach_with(&self, container: &mut Container, arguments: &[&str]) -> Result<Ipv4Addr> {
        let mut words = vec!["attach"];
        // The first address needs an election and several writes, which a busy machine delays.
        if Mode::current() == Mode::Untimed && !arguments.contains(&"--timeout") {
            words.extend(["--timeout", "40s"]);
        }
        words.extend(arguments);
        words.push(container.netns().name());
        let address = first_address(&self.expect(&words)?)?;
        container.set_address(address);
        Ok(address)
    }

    /// Allocates an address without attaching anything. Returns the whole outcome, because a test
    /// may expect failure.
    ///
    /// # Errors
    /// When the command does not end.
    pub fn allocate(&self, id: &str) -> Result<Outcome> {
        self.weft(&["ipam", "allocate", "--timeout", "3s", "--id", id])
    }

    /// Waits until the router answers, runs `weft found`, and returns the status once the router is
    /// ready.
    ///
    /// # Errors
    /// When the command fails, or on timeout.
    pub fn found(&mut self) -> Result<Value> {
        self.wait_answers()?;
        self.expect(&["found"])?;
        self.wait_ready()
    }

    /// Allocates an address, which must succeed.
    ///
    /// # Errors
    /// When the allocation fails.
    pub fn allocated(&self, id: &str) -> Result<Ipv4Addr> {
        address_in(&self.expect(&["ipam", "allocate", "--id", id])?)
    }

    /// The address that this host's router has allocated to `id`, if any.
    ///
    /// # Errors
    /// When the command does not end.
    pub fn lookup(&self, id: &str) -> Result<Option<Ipv4Addr>> {
        let outcome = self.weft(&["ipam", "lookup", "--id", id])?;
        if outcome.code == 1 {
            Ok(None)
        } else {
            address_in(&outcome.success("weft ipam lookup")?).map(Some)
        }
    }

    /// Adds a peer by address.
    ///
    /// # Errors
    /// When the command fails.
    pub fn peer_add(&self, other: &Self) -> Result<()> {
        self.expect(&["peer", "add", &other.address().to_string()])
            .map(drop)
    }

    /// Adds a peer that must reject the connection, and checks that the command fails with `why` in
    /// its message.
    ///
    /// # Errors
    /// When the command succeeds, or its message lacks `why`.
    pub fn peer_add_refused(&self, target: &str, why: &str) -> Result<()> {
        let outcome = self.weft(&["peer", "add", target])?;
        let said = outcome.code == 1 && outcome.stderr.contains(why);
        if said {
            Ok(())
        } else {
            bail!("adding {target} should fail with {why:?}: {outcome:?}")
        }
    }
}

/// The `weft` binary: `WEFT_BIN`, or the one in `WEFT_BIN_DIR`, which Cargo's runner sets.
///
/// # Errors
/// When there is none.
pub fn binary() -> Result<PathBuf> {
    // `current_exe` loses its mount point when the process's first mount namespace ends.
    static FOUND: OnceLock<PathBuf> = OnceLock::new();
    if let Some(path) = FOUND.get() {
        return Ok(path.clone());
    }
    let path = find_binary()?;
    Ok(FOUND.get_or_init(|| path).clone())
}

fn find_binary() -> Result<PathBuf> {
    if let Some(named) = std::env::var_os("WEFT_BIN") {
        return std::fs::canonicalize(&named)
            .with_context(|| format!("WEFT_BIN: {}", named.display()));
    }
    let directory = match std::env::var_os("WEFT_BIN_DIR") {
        Some(directory) => PathBuf::from(directory),
        // A demo or the benchmark, which Cargo puts beside `weft`.
        None => std::env::current_exe()?.with_file_name(""),
    };
    let beside = Some(directory.join("weft")).filter(|path| path.is_file());
    beside.context("no weft binary: set WEFT_BIN, or run `cargo build -p weft-cli`")
}
