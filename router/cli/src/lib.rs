//! The command line. `weft launch` runs the router; every other command sends a request to a
//! running router.
//!
//! Each command has its own module. Results go to stdout. An error is one line on stderr that
//! begins with `weft: `, and the [`ExitCode`] says what kind of error it was.
//!
//! # Example
//!
//! The `weft` binary only installs an allocator that wipes freed memory, and calls [`main`].
//!
//! ```no_run
//! let code: std::process::ExitCode = weft_cli::main().into();
//! ```

#[allow(
    rustdoc::broken_intra_doc_links,
    reason = "the help shows optional parts in brackets"
)]
mod args;
mod attach;
mod capture;
mod cluster_entry;
mod cni;
mod config_file;
mod connectivity;
mod doctor;
mod entries;
mod error;
mod events;
mod exit_code;
mod expose;
mod help;
mod hints;
mod io;
mod ipam;
mod launch;
mod log;
mod map;
mod outage;
mod output;
mod peer;
mod ping;
mod policy;
mod ports;
mod problems;
mod reference;
mod report;
mod reset;
mod route;
mod secret;
mod setup;
mod status;
mod table;
mod value;
mod vip;

use std::{ffi::OsString, path::PathBuf};

use anyhow::Context as _;
use clap::{
    Arg, Command, CommandFactory, FromArgMatches,
    builder::Resettable,
    error::{ContextKind, ErrorKind},
};
use weft_api::{Client, Request, Response};

use args::{Args, OutputFormat};
use config_file::{ConfigFile, Reader};
use error::CliError;
pub use exit_code::ExitCode;
use output::Output;
pub use setup::fuzz_token;

/// Runs the command line of this process.
pub fn main() -> ExitCode {
    let mut output = Output::new();
    match run(std::env::args_os(), &mut output) {
        Ok(code) => code,
        Err(error) => {
            output.error(&error.to_string());
            error.exit_code()
        }
    }
}

/// The state shared by client commands: the API client and the output streams.
struct Context<'a> {
    client: Client,
    socket: PathBuf,
    /// The config file, unless it is the default one.
    config: Option<PathBuf>,
    json: bool,
    output: &'a mut Output,
}

impl Context<'_> {
    /// Sends one request to the router.
    fn call(&self, request: &Request) -> Result<Response, CliError> {
        Ok(self.client.call(request)?)
    }

    /// Prints a response as text or JSON.
    fn show(&mut self, response: Response) -> Result<ExitCode, CliError> {
        match response {
            Response::Done(lines) if self.json => {
                self.output.json(&serde_json::json!({ "messages": lines }))
            }
            Response::Addresses(addresses) if self.json => self
                .output
                .json(&serde_json::json!({ "addresses": addresses })),
            Response::Founded(founded) if self.json => self.output.json(&founded),
            Response::Founded(founded) => self.output.lines(&founded.messages),
            Response::Authorized(hosts) if self.json => self
                .output
                .json(&serde_json::json!({ "authorized": hosts })),
            Response::Authorized(hosts) if hosts.is_empty() => self
                .output
                .text("nothing to do: no host waits for its authorization\n"),
            Response::Authorized(hosts) => {
                let lines = hosts
                    .iter()
                    .map(|host| format!("authorized {} ({})", host.nickname, host.name));
                self.output.lines(&Vec::from_iter(lines))
            }
            Response::Written { changed, messages } if self.json => self
                .output
                .json(&serde_json::json!({ "changed": changed, "messages": messages })),
            Response::Written { messages, .. } => self.output.lines(&messages),
            Response::Plan(lines) if self.json => self.output.json(&lines),
            Response::Plan(lines) if lines.is_empty() => self
                .output
                .text("nothing to change: the kernel matches the desired state\n"),
            Response::Done(lines) | Response::Addresses(lines) | Response::Plan(lines) => {
                self.output.lines(&lines)
            }
            Response::Report(_)
            | Response::Status(_)
            | Response::Metrics(_)
            | Response::Settings(_)
            | Response::Doctor(_)
            | Response::Pong(_)
            | Response::Endpoints(_)
            | Response::Policies(_)
            | Response::AppliedPolicies { .. }
            | Response::PolicyVerdict(_)
            | Response::Denied(_)
            | Response::ClusterEntries(_)
            | Response::Token(_)
            | Response::Tokens(_)
            | Response::Joined { .. }
            | Response::Removed { .. }
            | Response::PeerName(_)
            | Response::DockerNamespaces(_)
            | Response::DockerPorts(_)
            | Response::Stopped(_)
            | Response::RestrictedDns(_)
            | Response::CniAttached(_) => Err(CliError::Unexpected),
        }?;
        Ok(ExitCode::Done)
    }
}

/// The arguments of `weft launch` for which an empty environment variable counts as unset. A
/// Kubernetes manifest may leave these variables empty, either because the cluster has one node or
/// to let the config file set them.
const EMPTY_IS_UNSET: [&str; 2] = ["peers", "site"];

/// Builds the clap command. The help omits environment variables, because their names follow from
/// the flags.
fn command() -> Command {
    fn without_environment(command: Command) -> Command {
        command
            .mut_args(|arg| arg.hide_env(true))
            .mut_subcommands(without_environment)
    }
    help::grouped(without_environment(Args::command()))
}

/// Builds the clap command whose defaults are the values in the config file.
fn configured_command(settings: &ConfigFile) -> Command {
    let is_empty = |arg: &Arg| {
        arg.get_env()
            .and_then(std::env::var_os)
            .is_some_and(|value| value.is_empty())
    };
    let unset = |arg: Arg| {
        if is_empty(&arg) {
            arg.env(Resettable::Reset)
        } else {
            arg
        }
    };
    let mut command = settings.apply(command());
    if table::terminal_width().is_none() {
        command = command.term_width(0); // Help is not wrapped in a pipe.
    }
    for name in EMPTY_IS_UNSET {
        command = command.mut_subcommand("launch", |launch| launch.mut_arg(name, unset));
    }
    command
}

/// Parses the arguments.
fn parse(
    arguments: impl IntoIterator<Item = OsString>,
    settings: &ConfigFile,
) -> Result<Args, clap::Error> {
    let mut command = configured_command(settings);
    let mut matches = command.try_get_matches_from_mut(arguments)?;
    Args::from_arg_matches_mut(&mut matches).map_err(|error| error.format(&mut command))
}

/// Returns the innermost subcommand named in `arguments`.
fn named_command(arguments: &[OsString]) -> Command {
    let mut command = command();
    command.build();
    for word in arguments {
        if let Some(named) = command.find_subcommand(word) {
            command = named.clone();
        }
    }
    command
}

/// Parses the arguments and runs the command.
fn run(
    arguments: impl IntoIterator<Item = OsString>,
    output: &mut Output,
) -> Result<ExitCode, CliError> {
    let arguments: Vec<OsString> = arguments.into_iter().collect();
    let mut settings = ConfigFile::default();
    let mut parsed = parse(arguments.iter().cloned(), &settings);
    if let Ok(args) = &parsed {
        let may_be_missing = matches!(
            args.command,
            args::Command::Init(_) | args::Command::Join { .. } | args::Command::Uninstall { .. }
        );
        let starts_router = matches!(
            args.command,
            args::Command::Init(_) | args::Command::Join { .. } | args::Command::Launch { .. }
        );
        let reader = if starts_router {
            Reader::Router
        } else {
            Reader::Client
        };
        if !may_be_missing || args.config.as_ref().is_none_or(|path| path.exists()) {
            settings = ConfigFile::read(args.config.as_deref(), reader)?;
        }
        parsed = parse(arguments.iter().cloned(), &settings);
    }
    if parsed.is_err()
        && let Some(message) =
            hints::weave::misread_arguments(named_command(&arguments).get_name(), &arguments)
    {
        return Err(CliError::Usage(message));
    }
    let args = match parsed {
        Ok(args) => args,
        Err(error) if !error.use_stderr() => {
            return output.text(&error.to_string()).map(|()| ExitCode::Done);
        }
        Err(error)
            if matches!(
                error.kind(),
                ErrorKind::MissingSubcommand | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand
            ) =>
        {
            output.usage(&named_command(&arguments).render_help().to_string());
            return Ok(ExitCode::Usage);
        }
        Err(error) => {
            // Ignore everything from the unknown command on, so that `weft get policy` is not taken
            // for `weft policy`.
            let unknown = error
                .get(ContextKind::InvalidSubcommand)
                .map(|word| OsString::from(word.to_string()));
            let known: Vec<_> = arguments
                .into_iter()
                .take_while(|word| Some(word) != unknown.as_ref())
                .collect();
            let hint = hints::explain(&named_command(&known), &error);
            return Err(hint.map_or_else(|| CliError::usage(&error), CliError::Usage));
        }
    };
    let json = args.json || args.output == OutputFormat::Json;
    let mut context = Context {
        client: Client::new(&args.socket),
        socket: args.socket,
        config: args.config.clone(),
        json,
        output,
    };
    let config = args.config.as_deref();
    match args.command {
        args::Command::Init(flags) => {
            setup::run(&mut context, config, None, &arguments, &flags.router)
        }
        args::Command::Join { token, flags } => setup::run(
            &mut context,
            config,
            Some(&token),
            &arguments,
            &flags.router,
        ),
        args::Command::Token { command, new } => setup::token(&mut context, command, &new),
        args::Command::Uninstall { consent, router } => {
            setup::uninstall(&mut context, config, consent, &router)
        }
        args::Command::Launch { flags, check: true } => launch::check(&mut context, *flags),
        args::Command::Launch {
            flags,
            check: false,
        } => {
            let invocation = launch::Invocation {
                arguments,
                config_path: args.config,
                file: settings,
            };
            launch::run(flags, context.socket, invocation)
        }
        args::Command::Status {
            section,
            wait: Some(limit),
            ..
        } => status::wait(&mut context, section, limit),
        args::Command::Status {
            section,
            watch: true,
            ..
        } => status::watch(&mut context, section),
        args::Command::Status {
            section,
            watch: false,
            ..
        } => status::run(&mut context, section),
        args::Command::Map { no_open } => map::run(&mut context, !no_open),
        args::Command::Report => report::run(&mut context),
        args::Command::Ping { to, count } => ping::run(&mut context, &to, count),
        args::Command::Events => events::run(&mut context),
        args::Command::Capture(capture) => capture::run(&mut context, &capture),
        args::Command::Peer(command) => peer::run(&mut context, command),
        args::Command::Connect(add) => peer::add(&mut context, &add),
        args::Command::Forget(forget) => peer::forget(&mut context, &forget),
        args::Command::Rmpeer(remove) => peer::remove(&mut context, &remove),
        args::Command::Attach(attach) => attach::attach(&mut context, attach),
        args::Command::Detach(detach) => attach::detach(&mut context, detach),
        args::Command::Expose { cidr } => {
            expose::run(&mut context, cidr.map(|cidr| cidr.to_string()))
        }
        args::Command::Hide => {
            let response = context.call(&Request::Hide)?;
            context.show(response)
        }
        args::Command::Ipam(command) => ipam::run(&mut context, command),
        args::Command::Cni(command) => cni::run(&mut context, command),
        args::Command::Policy(command) => policy::run(&mut context, command),
        args::Command::Publish(publish) => vip::publish(&mut context, publish),
        args::Command::Egress(egress) => vip::egress(&mut context, egress),
        args::Command::Route(route) => route::run(&mut context, &route),
        args::Command::Found { force } => {
            let response = context.call(&Request::Found { force })?;
            context.show(response)
        }
        args::Command::Prime(wait) => {
            let response = context.call(&Request::Prime {
                timeout_ms: wait.timeout.as_millis(),
            })?;
            context.show(response)
        }
        args::Command::Doctor { plan: true, .. } => {
            let response = context.call(&Request::Plan)?;
            context.show(response)
        }
        args::Command::Doctor {
            plan: false,
            outside,
            router,
        } => doctor::run(&mut context, &router, outside),
        args::Command::ConnectivityTest { arguments } => connectivity::run(json, &arguments),
        args::Command::Reset { consent, router } => reset::run(&mut context, consent, &router),
        args::Command::Secret(args::SecretCommand::Generate) => secret::generate(&mut context),
        args::Command::Secret(args::SecretCommand::Rotate) => setup::rotate(&mut context),
        args::Command::Secret(args::SecretCommand::Retire { force }) => {
            setup::retire(&mut context, force)
        }
        args::Command::Entries { command } => entries::run(&mut context, command),
        args::Command::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut command(), "weft", &mut script);
            context
                .output
                .text(&String::from_utf8_lossy(&script))
                .map(|()| ExitCode::Done)
        }
        args::Command::Man { directory } => {
            let written = clap_mangen::generate_to(command(), &directory);
            written.with_context(|| format!("cannot write to {}", directory.display()))?;
            Ok(ExitCode::Done)
        }
        args::Command::Reference { directory } => reference::write(&directory),
        args::Command::Version => {
            let version = env!("CARGO_PKG_VERSION");
            if json {
                context
                    .output
                    .json(&serde_json::json!({ "version": version }))?;
            } else {
                context.output.text(&format!("weft {version}\n"))?;
            }
            Ok(ExitCode::Done)
        }
    }
}

#[cfg(test)]
mod tests;
