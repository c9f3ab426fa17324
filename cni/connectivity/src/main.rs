//! The `weft-connectivity` binary, which `weft connectivity-test` starts. The test pods run it too.

use std::ffi::OsString;
use std::io::{self, Write};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::{Parser, Subcommand, ValueEnum};
use weft_connectivity::Options;
use weft_program::{flags, value};

/// Test pod connectivity in a Kubernetes cluster
#[derive(Debug, Parser)]
#[command(
    bin_name = "weft connectivity-test",
    version,
    max_term_width = 100,
    args_override_self = true
)]
struct Args {
    /// kubectl binary; needs permission to create a namespace
    #[arg(long, value_name = "PATH", default_value = "kubectl")]
    kubectl: PathBuf,
    /// kubeconfig file
    #[arg(long, value_name = "PATH")]
    kubeconfig: Option<OsString>,
    /// kubeconfig context [default: the current context]
    #[arg(long, value_name = "NAME")]
    context: Option<OsString>,
    /// Image for the test pods [default: the routers' image]
    #[arg(long, value_name = "IMAGE")]
    image: Option<String>,
    /// External TCP endpoint for the egress check, or 'none'
    #[arg(long, value_name = "ADDR", default_value = "1.1.1.1:443", value_parser = parse_outside)]
    outside: Outside,
    /// Maximum wait for the nodes, and for the test pods
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = value::duration)]
    timeout: Duration,
    /// Do not delete the test pods afterwards
    #[arg(long)]
    keep: bool,
    /// Output format
    #[arg(
        long,
        short,
        value_name = "text|json",
        hide_possible_values = true,
        default_value = "text"
    )]
    output: Format,
    /// Alias for '-o json'
    #[arg(long, hide = true)]
    json: bool,
    #[command(subcommand)]
    pod_command: Option<PodCommand>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Format {
    Text,
    Json,
}

/// The hidden subcommands that run inside the test pods.
#[derive(Debug, Subcommand)]
enum PodCommand {
    /// Serve requests from the other test pods
    #[command(hide = true)]
    Serve { port: u16 },
    /// Run a list of probes
    #[command(hide = true)]
    Probe { actions: String },
}

/// A server outside the cluster. The alias hides the `Option` from clap, which would otherwise
/// expect the parser to return a plain `SocketAddr`.
type Outside = Option<SocketAddr>;

fn parse_outside(text: &str) -> Result<Outside, &'static str> {
    if text == "none" {
        return Ok(None);
    }
    text.parse()
        .map(Some)
        .map_err(|_| "expected ADDRESS:PORT or 'none'")
}

fn main() -> ExitCode {
    run(flags::parse()).unwrap_or_else(|error| {
        print_stderr(&format!("weft: {error:#}"));
        ExitCode::FAILURE
    })
}

fn run(args: Args) -> Result<ExitCode> {
    match &args.pod_command {
        Some(PodCommand::Serve { port }) => weft_connectivity::serve(*port)?,
        Some(PodCommand::Probe { actions }) => print(&weft_connectivity::probe(actions)?)?,
        None => return test(args),
    }
    Ok(ExitCode::SUCCESS)
}

fn test(args: Args) -> Result<ExitCode> {
    let mut flags = Vec::new();
    if let Some(kubeconfig) = args.kubeconfig {
        flags.extend(["--kubeconfig".into(), kubeconfig]);
    }
    if let Some(context) = args.context {
        flags.extend(["--context".into(), context]);
    }
    let options = Options {
        kubectl: args.kubectl,
        flags,
        image: args.image,
        keep: args.keep,
        outside: args.outside,
        timeout: args.timeout,
    };
    let report = weft_connectivity::run(&options, &mut print_stderr)?;

    if args.json || args.output == Format::Json {
        print(&(serde_json::to_string_pretty(&report)? + "\n"))?;
    } else {
        let terminal_width = comfy_table::Table::new().width();
        print(&weft_connectivity::text(&report, terminal_width))?;
    }
    Ok(if report.ok {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// Writes to stdout, without colours if `NO_COLOR` is set.
fn print(text: &str) -> Result<()> {
    match anstream::stdout().write_all(text.as_bytes()) {
        // The reader, such as `head`, has seen enough.
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        written => written.context("cannot write the output"),
    }
}

/// Writes a line to stderr. A failure to do so cannot be reported.
fn print_stderr(line: &str) {
    let _ = writeln!(io::stderr(), "{line}");
}
