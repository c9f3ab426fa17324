//! The command line. `weft launch` runs the router; most other commands send requests to a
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

mod apply;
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
mod map;
mod name;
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
    Command, CommandFactory, FromArgMatches,
    error::{ContextKind, ErrorKind},
};
use serde_json::json;
use weft_api::{Client, Request, Response};
use weft_program::{flags, log};

use args::{Args, OutputFormat};
use config_file::{ConfigFile, Reader};
use error::CliError;
pub use exit_code::ExitCode;
use output::Output;
pub use setup::fuzz_token;

/// Runs the command line of this process.
pub fn main() -> ExitCode {
    let mut output = Output::new();
    match run(flags::arguments(), &mut output) {
        Ok(code) => code,
        Err(error) => {
            log::begin_error();
            output.error(&error.to_string());
            error.exit_code()
        }
    }
}

/// The state shared by client commands: the API client and the output streams.
struct Context<'a> {
    client: Client,
    socket: PathBuf,
    /// The config file that the user has named; `None` means the default one.
    config: Option<PathBuf>,
    json: bool,
    output: &'a mut Output,
}

impl Context<'_> {
    /// Sends one request to the router.
    fn call(&self, request: &Request) -> Result<Response, CliError> {
        Ok(self.client.call(request)?)
    }

    /// Sends one request to the router, and prints the response.
    fn call_and_show(&mut self, request: &Request) -> Result<ExitCode, CliError> {
        let response = self.call(request)?;
        self.show(response)
    }

    /// Prints a response as text or JSON.
    fn show(&mut self, response: Response) -> Result<ExitCode, CliError> {
        match response {
            Response::Done(lines) if self.json => self.output.json(&json!({ "messages": lines })),
            Response::Addresses(addresses) if self.json => {
                self.output.json(&json!({ "addresses": addresses }))
            }
            Response::Founded(founded) if self.json => self.output.json(&founded),
            Response::Founded(founded) => self.output.lines(&founded.messages),
            Response::Authorized(hosts) if self.json => {
                self.output.json(&json!({ "authorized": hosts }))
            }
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
                .json(&json!({ "changed": changed, "messages": messages })),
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
            | Response::Checked { .. }
            | Response::Token(_)
            | Response::Tokens(_)
            | Response::Joined { .. }
            | Response::Removed { .. }
            | Response::PeerName(_)
            | Response::DockerNamespaces(_)
            | Response::Batch(_)
            | Response::DockerPorts(_)
            | Response::DockerHost(_)
            | Response::DockerMembers(_)
            | Response::Attachments(_)
            | Response::Stopped(_)
            | Response::RestrictedDns(_)
            | Response::CniAttached(_) => Err(CliError::Unexpected),
        }?;
        Ok(ExitCode::Done)
    }
}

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
    let mut command = flags::with_variables(settings.apply(command()));
    if table::terminal_width().is_none() {
        command = command.term_width(0); // Help is not wrapped in a pipe.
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
    // The first pass finds the config file, whose values are the defaults of the second.
    let settings = match parse(arguments.iter().cloned(), &ConfigFile::default()) {
        Ok(args) => read_config(&args)?,
        Err(error) => return explain_usage(&error, &arguments, output),
    };
    match parse(arguments.iter().cloned(), &settings) {
        Ok(args) => dispatch(args, arguments, settings, output),
        Err(error) => explain_usage(&error, &arguments, output),
    }
}

/// Reads the config file as strictly as the command needs it.
fn read_config(args: &Args) -> Result<ConfigFile, CliError> {
    use args::Command::{Init, Join, Launch, Uninstall};

    // `init` and `join` create the file, and an earlier `uninstall` may have removed it.
    let may_be_missing = matches!(args.command, Init(_) | Join { .. } | Uninstall { .. });
    if may_be_missing && args.config.as_ref().is_some_and(|path| !path.exists()) {
        return Ok(ConfigFile::default());
    }
    let starts_router = matches!(
        args.command,
        Init(_) | Join { .. } | Launch { guard: false, .. }
    );
    let reader = if starts_router {
        Reader::Router
    } else {
        Reader::Client
    };
    ConfigFile::read(args.config.as_deref(), reader)
}

/// Answers a command line that runs no command: with the help, or with an error and a hint.
fn explain_usage(
    error: &clap::Error,
    arguments: &[OsString],
    output: &mut Output,
) -> Result<ExitCode, CliError> {
    let mut command = named_command(arguments);
    // This comes first, because clap takes Weave's `expose -h NAME` for a request for help.
    if let Some(message) = hints::weave::misread_arguments(command.get_name(), arguments) {
        return Err(CliError::Usage(message));
    }
    // Clap also reports `--help` and `--version` as errors.
    if !error.use_stderr() {
        output.text(&error.to_string())?;
        return Ok(ExitCode::Done);
    }
    if matches!(
        error.kind(),
        ErrorKind::MissingSubcommand | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand
    ) {
        output.usage(&command.render_help().to_string());
        return Ok(ExitCode::Usage);
    }

    // Ignore everything from the unknown command on, so that `weft get policy` is not taken for
    // `weft policy`.
    let unknown = error
        .get(ContextKind::InvalidSubcommand)
        .map(|word| OsString::from(word.to_string()));
    let known: Vec<_> = arguments
        .iter()
        .take_while(|word| Some(*word) != unknown.as_ref())
        .cloned()
        .collect();
    let hint = hints::explain(&named_command(&known), error);
    Err(hint.map_or_else(|| CliError::usage(error), CliError::Usage))
}

/// Runs the command in `args`, which was parsed from `arguments` with the defaults in `settings`.
fn dispatch(
    args: Args,
    arguments: Vec<OsString>,
    settings: ConfigFile,
    output: &mut Output,
) -> Result<ExitCode, CliError> {
    use args::{Command, SecretCommand};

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
        Command::Init(flags) => setup::run(&mut context, config, None, &arguments, &flags),
        Command::Join {
            token,
            no_dial,
            flags,
        } => {
            let join = setup::Join { token, no_dial };
            setup::run(&mut context, config, Some(&join), &arguments, &flags)
        }
        Command::Token { command, new } => setup::token(&mut context, command, &new),
        Command::Uninstall { consent, router } => {
            setup::uninstall(&mut context, config, consent, &router)
        }
        Command::Launch {
            flags,
            service: true,
            ..
        } if launch::lacks_secret(&flags)? => Err(CliError::Usage(launch::NO_SECRET.to_owned())),
        Command::Launch {
            flags, check: true, ..
        } => launch::check(&mut context, *flags),
        Command::Launch {
            flags, guard: true, ..
        } => launch::guard(*flags, context.socket),
        Command::Launch { flags, .. } => {
            let invocation = launch::Invocation {
                arguments,
                config_path: args.config,
                file: settings,
            };
            launch::run(flags, context.socket, invocation)
        }
        Command::Status {
            section,
            wait,
            watch,
        } => match wait {
            Some(limit) => status::wait(&mut context, section, limit),
            None if watch => status::watch(&mut context, section),
            None => status::run(&mut context, section),
        },
        Command::Map { no_open } => map::run(&mut context, !no_open),
        Command::Report => report::run(&mut context),
        Command::Ping { to, count } => ping::run(&mut context, &to, count),
        Command::Events => events::run(&mut context),
        Command::Capture(capture) => capture::run(&mut context, &capture),
        Command::Peer(command) => peer::run(&mut context, command),
        Command::Connect(add) => peer::add(&mut context, &add),
        Command::Forget(forget) => peer::forget(&mut context, &forget),
        Command::Rmpeer(remove) => peer::remove(&mut context, &remove),
        Command::Attach(attach) => attach::attach(&mut context, attach),
        Command::Detach(detach) => attach::detach(&mut context, detach),
        Command::Expose { cidr } => expose::run(&mut context, cidr.map(|cidr| cidr.to_string())),
        Command::Hide => context.call_and_show(&Request::Hide),
        Command::Ipam(command) => ipam::run(&mut context, command),
        Command::Cni(command) => cni::run(&mut context, command),
        Command::Policy(command) => policy::run(&mut context, command),
        Command::Export => apply::export(&mut context),
        Command::Apply(arguments) => apply::apply(&mut context, &arguments),
        Command::Publish(publish) => vip::publish(&mut context, publish),
        Command::Egress(egress) => vip::egress(&mut context, egress),
        Command::Name(arguments) => name::run(&mut context, &arguments),
        Command::Route(route) => route::run(&mut context, &route),
        Command::Found { force } => context.call_and_show(&Request::Found { force }),
        Command::Prime(wait) => context.call_and_show(&Request::Prime {
            timeout_ms: wait.timeout.as_millis(),
        }),
        Command::Doctor { plan: true, .. } => context.call_and_show(&Request::Plan),
        Command::Doctor {
            plan: false,
            outside,
            router,
        } => doctor::run(&mut context, &router, outside),
        Command::ConnectivityTest { arguments } => connectivity::run(json, &arguments),
        Command::Reset { consent, router } => reset::run(&mut context, consent, &router),
        Command::Secret(SecretCommand::Generate) => secret::generate(&mut context),
        Command::Secret(SecretCommand::Rotate) => setup::rotate(&mut context),
        Command::Secret(SecretCommand::Retire { force }) => setup::retire(&mut context, force),
        Command::Entries { command } => entries::run(&mut context, command),
        Command::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut command(), "weft", &mut script);
            context
                .output
                .text(&String::from_utf8_lossy(&script))
                .map(|()| ExitCode::Done)
        }
        Command::Man { directory } => {
            let written = clap_mangen::generate_to(command(), &directory);
            written.with_context(|| format!("cannot write to {}", directory.display()))?;
            Ok(ExitCode::Done)
        }
        Command::Reference { directory } => reference::write(&directory),
        Command::Version => {
            let version = env!("CARGO_PKG_VERSION");
            if json {
                context.output.json(&json!({ "version": version }))?;
            } else {
                context.output.text(&format!("weft {version}\n"))?;
            }
            Ok(ExitCode::Done)
        }
    }
}

#[cfg(test)]
mod tests;
