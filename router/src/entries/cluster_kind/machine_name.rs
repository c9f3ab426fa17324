//! The entries of `weft name`.

use std::net::IpAddr;

use super::{Check, ClusterKind, Configuration, Failure, Line, Origin, parse};
use crate::containers::machine_names::MachineName;

fn addresses(MachineName(addresses): &MachineName) -> Vec<String> {
    addresses.iter().map(IpAddr::to_string).collect()
}

impl ClusterKind for MachineName {
    const ORIGIN: Origin = Origin::Section("names");

    fn name(name: &String) -> String {
        format!("name/{}", name.escape_debug())
    }

    fn describe(&self, _: &String) -> Option<String> {
        Some(addresses(self).join(", "))
    }

    fn check(&self, name: &String, check: &mut Check<'_>) -> Result<(), Failure> {
        self.validate(name)?;
        Ok(Self::check_is_free(name, check.names)?)
    }

    fn export(&self, name: &String, _: &Configuration) -> Option<(String, Vec<String>)> {
        Some((name.clone(), addresses(self)))
    }

    fn import(line: &Line, _: &Configuration) -> Result<Vec<(String, Self)>, String> {
        let name = weft_api::machine_name(&line.key)?;
        let addresses = line.values.iter().map(|value| parse::<IpAddr>(value));
        let entry = Self(addresses.collect::<Result<_, _>>()?);
        entry.validate(&name).map_err(|error| error.message)?;
        Ok(vec![(name, entry)])
    }
}
