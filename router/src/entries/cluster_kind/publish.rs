//! The entries of `weft publish`. One port of a VIP has one kind, and all other ports another.

use super::{Check, ClusterKind, Configuration, Failure, FixedHost, Line, Origin, parse};
use crate::entries::arguments::VipPort;
use crate::entries::places;
use crate::vip::entries::{Published, PublishedPorts};
use crate::vip::ports::{Place, Ports};

/// Follows the backend in a file, as on the command line.
const LOCAL: &str = "--local";

fn port_of_vip((socket, protocol): &<Published as weft_gossip::RecordEntry>::Id) -> Ports {
    Ports {
        at: Place::Vip(socket.ip()),
        protocol: *protocol,
        first: socket.port(),
        last: socket.port(),
    }
}

fn name(ports: &Ports) -> String {
    let protocol = ports.protocol.name().to_lowercase();
    format!("publish/{}/{protocol}", ports.socket().escape_debug())
}

fn describe(ports: &Ports, to: &Published) -> String {
    let mark = if to.is_local { " (local)" } else { "" };
    format!("{}{mark}", ports.target(to))
}

fn export(ports: &Ports, to: &Published) -> (String, Vec<String>) {
    let mut value = ports.target(to);
    if to.is_local {
        value = format!("{value} {LOCAL}");
    }
    (ports.to_string(), vec![value])
}

fn import(line: &Line, cluster: &Configuration) -> Result<(Ports, Published), String> {
    let VipPort(typed) = parse(&line.key)?;
    let [value] = &line.values[..] else {
        return Err("give one backend, such as web:8443; its replicas share that name".to_owned());
    };
    let local = value.strip_suffix(LOCAL).filter(|rest| rest.ends_with(' '));
    let backend = parse(local.unwrap_or(value).trim_end())?;
    let mut to = places::backend(&typed, backend, local.is_some())?;
    let (at, chosen) =
        places::resolve_published(&typed.at, cluster.status()).map_err(|error| error.message)?;
    let ports = Ports { at, ..typed };
    if let Place::Host(nickname) = &ports.at {
        to.peer = chosen.or_else(|| cluster.bound_peer(&name(&ports), nickname));
    }
    Ok((ports, to))
}

impl ClusterKind for Published {
    const ORIGIN: Origin = Origin::Section("publish");

    fn name(id: &Self::Id) -> String {
        name(&port_of_vip(id))
    }

    fn describe(&self, id: &Self::Id) -> Option<String> {
        Some(describe(&port_of_vip(id), self))
    }

    fn check(&self, id: &Self::Id, check: &mut Check<'_>) -> Result<(), Failure> {
        check.container_name(&self.name)?;
        check.ports(&port_of_vip(id))
    }

    fn export(&self, id: &Self::Id, _: &Configuration) -> Option<(String, Vec<String>)> {
        Some(export(&port_of_vip(id), self))
    }

    fn import(line: &Line, cluster: &Configuration) -> Result<Vec<(Self::Id, Self)>, String> {
        let (ports, to) = import(line, cluster)?;
        Ok(match ports.at {
            Place::Vip(vip) if ports.is_one_of_vip() => {
                vec![(((vip, ports.first).into(), ports.protocol), to)]
            }
            Place::Vip(_) | Place::Host(_) => Vec::new(),
        })
    }
}

impl ClusterKind for PublishedPorts {
    const ORIGIN: Origin = Published::ORIGIN;

    fn name(ports: &Ports) -> String {
        name(ports)
    }

    fn describe(&self, ports: &Ports) -> Option<String> {
        Some(describe(ports, &self.0))
    }

    fn check(&self, ports: &Ports, check: &mut Check<'_>) -> Result<(), Failure> {
        check.container_name(&self.0.name)?;
        check.ports(ports)
    }

    fn export(&self, ports: &Ports, _: &Configuration) -> Option<(String, Vec<String>)> {
        Some(export(ports, &self.0))
    }

    fn import(line: &Line, cluster: &Configuration) -> Result<Vec<(Ports, Self)>, String> {
        let (ports, to) = import(line, cluster)?;
        let is_of_this_kind = !ports.is_one_of_vip();
        Ok(Vec::from_iter(is_of_this_kind.then_some((ports, Self(to)))))
    }

    fn host(&self, ports: &Ports) -> Option<FixedHost> {
        let Place::Host(nickname) = &ports.at else {
            return None;
        };
        Some(FixedHost {
            nickname: nickname.clone(),
            peer: self.0.peer,
        })
    }
}
