//! `weft name`: adds, lists and removes the DNS names of machines.

use std::collections::BTreeSet;
use std::net::IpAddr;

use weft_gossip::schema::Read;
use weft_router::containers::machine_names::MachineName;

use super::args::Name;
use super::table::Table;
use super::{Context, cluster_entry, entries, error::CliError, vip};
use crate::exit_code::ExitCode;

pub(super) fn run(context: &mut Context<'_>, arguments: &Name) -> Result<ExitCode, CliError> {
    let Some(name) = &arguments.name else {
        return list(context);
    };
    let addresses = BTreeSet::from_iter(arguments.addresses.iter().copied());
    let mut line = match (arguments.remove, addresses.is_empty()) {
        (false, false) => format!("{name} resolves to {}", joined(&addresses)),
        (false, true) => {
            let text = format!("give {name} an address, or remove it with --remove");
            return Err(CliError::Usage(text));
        }
        (true, _) => format!("removed the name {name}"),
    };

    let value = (!arguments.remove).then_some(MachineName(addresses));
    if let Some(machine) = &value {
        machine.validate(name)?;
    }
    let submitted = cluster_entry::submit(context, &arguments.signing, &[(name.clone(), value)])?;
    if arguments.remove && !submitted.changed {
        line = format!("no machine is called {name}; `weft name` lists the names");
    }
    submitted.finish(context, vec![line])
}

fn list(context: &mut Context<'_>) -> Result<ExitCode, CliError> {
    let mut names = Vec::new();
    for listed in entries::state(context)?.entries {
        if let Some((name, Read::Present(MachineName(all)))) = entries::decode(&listed)?.read() {
            names.push((name, all));
        }
    }
    names.sort();

    let mut table = Table::new(["NAME", "ADDRESSES"]);
    let mut json = Vec::new();
    for (name, addresses) in &names {
        table.row([name.clone(), joined(addresses)]);
        json.push(serde_json::json!({ "name": name, "addresses": addresses }));
    }
    let text = if names.is_empty() {
        "no names of machines; `weft name NAME ADDRESS` adds one\n".to_owned()
    } else {
        table.render(&[])
    };
    vip::list(context, &serde_json::json!({ "names": json }), &text)
}

fn joined(addresses: &BTreeSet<IpAddr>) -> String {
    Vec::from_iter(addresses.iter().map(IpAddr::to_string)).join(", ")
}
