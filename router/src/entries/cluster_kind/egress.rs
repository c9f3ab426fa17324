//! The entries of `weft egress`. A name has either a host, or one VIP for each IP version.

use weft_api::ApiError;
use weft_gossip::{ClusterEntry, PeerName};

use super::{Check, ClusterKind, Configuration, Failure, FixedHost, Line, Origin, parse};
use crate::entries::arguments::{FullName, VipOrHost};
use crate::entries::places;
use crate::vip::VipController;
use crate::vip::entries::{Egress, HostEgress};
use crate::vip::ports::Place;

/// A VIP or a host, and the peer that the file has chosen among the hosts of that nickname.
type Source = (Place, Option<PeerName>);

fn import(line: &Line, cluster: &Configuration) -> Result<(String, Vec<Source>), String> {
    let FullName(name) = parse(&line.key)?;
    let source = |value: &String| -> Result<Source, String> {
        let VipOrHost(typed) = parse(value)?;
        places::resolve(&typed, cluster.status()).map_err(|error| error.message)
    };
    Ok((
        name,
        line.values.iter().map(source).collect::<Result<_, _>>()?,
    ))
}

impl ClusterKind for Egress {
    const ORIGIN: Origin = Origin::Section("egress");

    fn name((name, is_ipv6): &Self::Id) -> String {
        let version = if *is_ipv6 { "ipv6" } else { "ipv4" };
        format!("egress/{}/{version}", name.escape_debug())
    }

    fn describe(&self, _: &Self::Id) -> Option<String> {
        Some(self.0.to_string())
    }

    fn check(&self, (name, _): &Self::Id, check: &mut Check<'_>) -> Result<(), Failure> {
        check.container_name(name)?;
        check.vip(self.0)
    }

    fn export(&self, (name, _): &Self::Id, _: &Configuration) -> Option<(String, Vec<String>)> {
        Some((name.clone(), vec![self.0.to_string()]))
    }

    fn import(line: &Line, cluster: &Configuration) -> Result<Vec<(Self::Id, Self)>, String> {
        let (name, sources) = import(line, cluster)?;
        let entries = sources.into_iter().filter_map(|(place, _)| match place {
            Place::Vip(vip) => Some(((name.clone(), vip.is_ipv6()), Self(vip))),
            Place::Host(_) => None,
        });
        Ok(entries.collect())
    }

    fn excludes((name, _): &Self::Id) -> Vec<ClusterEntry> {
        vec![ClusterEntry::new::<HostEgress>(name, None)]
    }
}

impl ClusterKind for HostEgress {
    const ORIGIN: Origin = Egress::ORIGIN;

    fn name(name: &String) -> String {
        format!("egress/{}/host", name.escape_debug())
    }

    fn describe(&self, _: &String) -> Option<String> {
        Some(self.0.nickname.clone())
    }

    fn check(&self, name: &String, check: &mut Check<'_>) -> Result<(), Failure> {
        check.container_name(name)?;
        VipController::find_host(&self.0, check.network).map_err(ApiError::failed)?;
        Ok(())
    }

    fn export(&self, name: &String, _: &Configuration) -> Option<(String, Vec<String>)> {
        Some((name.clone(), vec![self.0.nickname.clone()]))
    }

    fn import(line: &Line, cluster: &Configuration) -> Result<Vec<(String, Self)>, String> {
        let (name, sources) = import(line, cluster)?;
        let entries = sources.into_iter().filter_map(|(place, chosen)| {
            let Place::Host(nickname) = place else {
                return None;
            };
            let peer = chosen.or_else(|| cluster.bound_peer(&Self::name(&name), &nickname));
            Some((name.clone(), Self(FixedHost { nickname, peer })))
        });
        Ok(entries.collect())
    }

    fn excludes(name: &String) -> Vec<ClusterEntry> {
        let tombstone = |is_ipv6| ClusterEntry::new::<Egress>(&(name.clone(), is_ipv6), None);
        [false, true].map(tombstone).into()
    }

    fn host(&self, _: &String) -> Option<FixedHost> {
        Some(self.0.clone())
    }
}
