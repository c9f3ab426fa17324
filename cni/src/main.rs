//! The CNI plugin. A container runtime starts it for every pod and verb.
//!
//! It reads environment variables and a configuration from stdin, sends a request to the router, and prints the result
//! in the format of the CNI specification (1.1.0). The router does the actual work. Started as `weft-net`, the plugin
//! connects pods. Started as `weft-ipam`, it only allocates addresses for other plugins.

mod arguments;
mod call;
mod error;
mod io;
mod ipam;
mod netconf;
mod result;
mod system;
mod verbs;
mod version;

use std::process::ExitCode;

use call::{Call, Verb};
use error::Error;
use io::{environment, stdio};
use netconf::NetConf;
use result::Outcome;
use system::System;
use version::Version;

/// The document that is printed on success, if any.
type Document = Option<String>;

/// Which of the two plugins this is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Plugin {
    /// Connects pods.
    Net,
    /// Allocates addresses.
    Ipam,
}

fn main() -> ExitCode {
    let mut version = Version::NEWEST;
    match run(&mut version) {
        Ok(document) => stdio::done(document.as_deref()),
        Err(error) => stdio::failed(&error.document(version)),
    }
}

/// Runs the verb. Sets `version` to that of the configuration, so that an error is printed in the same version.
fn run(version: &mut Version) -> Result<Document, Error> {
    let environment = environment::read();
    let verb = Verb::parse(environment.command.as_deref())?;
    if verb == Verb::Version {
        // This verb must be answered even without a valid configuration.
        return Ok(Some(version::document(&stdio::read().unwrap_or_default())));
    }
    let call = Call::parse(verb, &environment)?;
    let input = stdio::read()?;
    *version = Version::of(&input)?;
    version.allows(verb)?;
    let conf = NetConf::parse(&input)?;
    let mut host = io::host::Host::new(&conf, &environment, input);
    io::fault::reached("parsed");
    let plugin = if environment.name == "weft-ipam" { Plugin::Ipam } else { Plugin::Net };
    let result = run_verb(plugin, &call, &conf, &mut host)?;
    io::fault::reached("done");
    Ok(result.map(|result| result.document(*version)))
}

fn run_verb(
    plugin: Plugin,
    call: &Call,
    conf: &NetConf,
    system: &mut impl System,
) -> Result<Option<Outcome>, Error> {
    match (plugin, call.verb) {
        (Plugin::Net, Verb::Add) => verbs::add(call, conf, system).map(Some),
        (Plugin::Net, Verb::Del) => verbs::del(call, conf, system).map(|()| None),
        (Plugin::Net, Verb::Check) => verbs::check(call, conf, system).map(|()| None),
        (Plugin::Net, Verb::Gc) => verbs::gc(conf, system).map(|()| None),
        (Plugin::Net, Verb::Status) => verbs::status(system, conf.delegate()).map(|()| None),
        (Plugin::Ipam, Verb::Add) => ipam::add(call, conf, system).map(Some),
        (Plugin::Ipam, Verb::Del) => ipam::del(call, system).map(|()| None),
        (Plugin::Ipam, Verb::Check) => ipam::check(call, conf, system).map(|()| None),
        (Plugin::Ipam, Verb::Gc) => verbs::collect(conf, system).map(|()| None),
        (Plugin::Ipam, Verb::Status) => verbs::status(system, None).map(|()| None),
        // `run` has answered this verb already.
        (_, Verb::Version) => Ok(None),
    }
}
