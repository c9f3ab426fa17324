//! The entries of `weft route`. An announcement is either approved or withdrawn.

use std::net::IpAddr;

use ipnet::IpNet;
use weft_gossip::{ClusterEntry, PeerName};

use super::{ClusterKind, Configuration, Line, Origin, parse};
use crate::routes::entries::{RouteApproval, RouteWithdrawal, id_of};

type Id = (PeerName, (IpAddr, u8));

/// Names the host by its nickname if that means no other, and else by its peer name.
fn export((peer, (address, length)): &Id, cluster: &Configuration) -> (String, Vec<String>) {
    let mut hosts = cluster.hosts();
    let nickname = hosts.find_map(|(name, nickname)| (name == *peer).then_some(nickname));
    let is_plain = |nickname: &&str| {
        nickname.parse::<PeerName>().is_err() && cluster.hosts_called(nickname).count() == 1
    };
    let host = nickname.filter(is_plain);
    let host = host.map_or_else(|| peer.to_string(), str::to_owned);
    (format!("{address}/{length}"), vec![host])
}

/// Reads the hosts of a subnet. Of several with one nickname, the one that has the entry is meant.
fn import<K: ClusterKind<Id = Id>>(
    line: &Line,
    cluster: &Configuration,
) -> Result<Vec<Id>, String> {
    let subnet = id_of(parse::<IpNet>(&line.key)?);
    let id = |host: &String| {
        if let Ok(peer) = host.parse() {
            return Ok((peer, subnet));
        }
        let mut peers = Vec::from_iter(cluster.hosts_called(host));
        let has_entry = |peer: &PeerName| cluster.get(&K::name(&(*peer, subnet))).is_some();
        if peers.iter().any(has_entry) {
            peers.retain(has_entry);
        }
        match peers[..] {
            [peer] => Ok((peer, subnet)),
            [] => Err(format!(
                "no host is called {host:.64}; `weft peer list` has the nicknames"
            )),
            _ => Err(format!(
                "several hosts are called {host}; write a peer name of `weft peer list`"
            )),
        }
    };
    line.values.iter().map(id).collect()
}

impl ClusterKind for RouteApproval {
    const ORIGIN: Origin = Origin::Section("routes");

    fn name((peer, (address, length)): &Id) -> String {
        format!("route/{address}/{length}/{peer}")
    }

    fn describe(&self, _: &Id) -> Option<String> {
        Some("approved".to_owned())
    }

    fn export(&self, id: &Id, cluster: &Configuration) -> Option<(String, Vec<String>)> {
        Some(export(id, cluster))
    }

    fn import(line: &Line, cluster: &Configuration) -> Result<Vec<(Id, Self)>, String> {
        let ids = import::<Self>(line, cluster)?;
        Ok(ids.into_iter().map(|id| (id, Self)).collect())
    }

    fn excludes(id: &Id) -> Vec<ClusterEntry> {
        vec![ClusterEntry::new::<RouteWithdrawal>(id, None)]
    }
}

impl ClusterKind for RouteWithdrawal {
    const ORIGIN: Origin = Origin::Section("withdrawnRoutes");

    fn name(id: &Id) -> String {
        format!("withdrawn-{}", RouteApproval::name(id))
    }

    fn describe(&self, _: &Id) -> Option<String> {
        Some("withdrawn".to_owned())
    }

    fn export(&self, id: &Id, cluster: &Configuration) -> Option<(String, Vec<String>)> {
        Some(export(id, cluster))
    }

    fn import(line: &Line, cluster: &Configuration) -> Result<Vec<(Id, Self)>, String> {
        let ids = import::<Self>(line, cluster)?;
        Ok(ids.into_iter().map(|id| (id, Self)).collect())
    }

    fn excludes(id: &Id) -> Vec<ClusterEntry> {
        vec![ClusterEntry::new::<RouteApproval>(id, None)]
    }
}
