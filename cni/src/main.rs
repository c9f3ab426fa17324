//! The CNI plugin. The container runtime runs it once for each pod and verb.
//!
//! It reads environment variables and a configuration from stdin, sends a request to the router,
//! and prints the result in the format of the CNI specification (1.1.0). The router does the actual
//! work. Invoked as `weft-net`, the plugin attaches pods. Invoked as `weft-ipam`, it only allocates
//! addresses for other plugins, and as `loopback` it only sets `lo` up. With the argument
//! `netavark`, it serves Podman 5.

mod arguments;
mod call;
mod error;
mod io;
mod ipam;
mod netavark;
mod response;
mod result;
mod system;
mod verbs;
mod version;

use std::process::ExitCode;

use call::{CniCall, NetConf, Verb};
use error::Error;
use io::{environment, stdio};
use result::CniResult;
use system::System;
use version::Version;

/// The JSON output of a successful verb; `None` if the verb prints nothing.
type Document = Option<String>;

fn main() -> ExitCode {
    let words: Vec<String> = std::env::args_os()
        .map(|word| word.to_string_lossy().into_owned())
        .collect();
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    if let [_, "netavark", socket, command @ ..] = words.as_slice() {
        return run_netavark(socket, command);
    }

    let mut version = Version::NEWEST;
    match run(&mut version) {
        Ok(document) => stdio::done(document.as_deref()),
        Err(error) => stdio::failed(&error.document(version)),
    }
}

fn run_netavark(socket: &str, command: &[&str]) -> ExitCode {
    let mut host = io::host::ThisHost::at(socket, netavark::START_TIMEOUT);
    match netavark::run(command, stdio::read, &mut host) {
        Ok(document) => stdio::done(document.as_deref()),
        Err(error) => stdio::failed(&serde_json::json!({"error": error.msg}).to_string()),
    }
}

/// Runs the CNI verb. Stores the requested `cniVersion` in `version`, so that the caller can format
/// errors for it.
fn run(version: &mut Version) -> Result<Document, Error> {
    let environment = environment::read();
    if environment.command.as_deref() == Some("VERSION") {
        // VERSION must succeed even without a valid configuration.
        return Ok(Some(version::document(&stdio::read().unwrap_or_default())));
    }

    let verb = Verb::parse(environment.command.as_deref())?;
    let call = CniCall::parse(verb, &environment)?;
    let input = stdio::read()?;
    *version = Version::of(&input)?;
    version.allows(call.verb)?;
    let conf = NetConf::parse(&input)?;
    let mut host = io::host::ThisHost::new(&conf, &environment, input);
    io::fault::reached("parsed");

    let result = match environment.name.as_str() {
        "weft-ipam" => run_ipam(&call, &conf, &mut host)?,
        "loopback" => io::loopback::run(&call, &conf)?,
        _ => run_net(&call, &conf, &mut host)?,
    };
    io::fault::reached("done");
    Ok(result.map(|result| result.document(*version)))
}

/// Runs a verb of `weft-net`.
fn run_net(
    call: &CniCall,
    conf: &NetConf,
    system: &mut impl System,
) -> Result<Option<CniResult>, Error> {
    match call.verb {
        Verb::Add => verbs::add(call, conf, system).map(Some),
        Verb::Del => verbs::del(call, conf, system).map(|()| None),
        Verb::Check => verbs::check(call, conf, system).map(|()| None),
        Verb::Gc => verbs::gc(conf, system).map(|()| None),
        Verb::Status => verbs::status(system, conf.delegate()).map(|()| None),
    }
}

/// Runs a verb of `weft-ipam`.
fn run_ipam(
    call: &CniCall,
    conf: &NetConf,
    system: &mut impl System,
) -> Result<Option<CniResult>, Error> {
    match call.verb {
        Verb::Add => ipam::add(call, conf, system).map(Some),
        Verb::Del => ipam::del(call, system).map(|()| None),
        Verb::Check => ipam::check(call, conf, system).map(|()| None),
        Verb::Gc => verbs::collect(conf, system).map(|()| None),
        Verb::Status => verbs::status(system, None).map(|()| None),
    }
}
