//! Answers `weft policy test`: may one container connect to another?

use std::collections::BTreeSet;
use std::net::IpAddr;

use weft_api::{ApiError, Judgement};
use weft_policy::{Connection, Direction, Protocol};

use super::{Everybody, PolicyKeeper};

impl PolicyKeeper {
    /// Judges a connection as the kernels of both hosts do. Names can be those of containers here and elsewhere.
    pub(in crate::node) fn judge(
        &self,
        (from, to, port): (&str, &str, &str),
        everybody: &Everybody<'_>,
    ) -> Result<Judgement, ApiError> {
        let port = parse(port)?;
        let (clients, servers) =
            (self.addresses_called(from, everybody)?, self.addresses_called(to, everybody)?);
        let pair = |client: &IpAddr| {
            let server = servers.iter().find(|server| server.is_ipv4() == client.is_ipv4())?;
            Some((*client, *server))
        };
        let (client, server) = clients
            .iter()
            .find_map(pair)
            .ok_or_else(|| ApiError::usage(format!("{from} and {to} have no addresses of the same kind")))?;
        Ok(match self.policies.judge(&Connection { client, server, port }) {
            Ok(()) => Judgement { allowed: true, reason: "allowed".to_owned() },
            Err(refusal) => {
                let isolated = if refusal.direction == Direction::Egress { client } else { server };
                let reason = match self.gaps.iter().find(|gap| gap.addresses.contains(&isolated)) {
                    Some(gap) => format!("only partly {refusal}:\n{gap}"),
                    None => refusal.to_string(),
                };
                Judgement { allowed: false, reason }
            }
        })
    }

    /// Returns the addresses that belong to a word, IPv4 first.
    fn addresses_called(&self, word: &str, everybody: &Everybody<'_>) -> Result<BTreeSet<IpAddr>, ApiError> {
        if let Ok(address) = word.parse() {
            return Ok([address].into());
        }
        let here =
            everybody.here.iter().filter(|one| one.id == word || one.names.iter().any(|name| name == word));
        let elsewhere = everybody
            .elsewhere
            .iter()
            .filter(|one| one.id.as_deref() == Some(word) || one.named.names.contains(word));
        let pods = self.policies.endpoints.iter().filter(|endpoint| endpoint.name == word);
        let found: BTreeSet<BTreeSet<IpAddr>> = here
            .map(|one| one.addresses.clone())
            .chain(elsewhere.map(|one| one.named.addresses.clone()))
            .chain(pods.map(|endpoint| endpoint.addresses.clone()))
            .filter(|addresses| !addresses.is_empty())
            .collect();
        let mut found = found.into_iter();
        match (found.next(), found.next()) {
            (Some(one), None) => Ok(one),
            (Some(_), Some(_)) => {
                Err(ApiError::usage(format!("several containers are called {word}: give the address of one")))
            }
            (None, _) => Err(ApiError::usage(format!("no container is called {word}"))),
        }
    }
}

/// Reads `80`, `53/udp` or `icmp`.
fn parse(text: &str) -> Result<Option<(Protocol, u16)>, ApiError> {
    if text.eq_ignore_ascii_case("icmp") {
        return Ok(None);
    }
    let (port, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let protocol = Protocol::ALL.into_iter().find(|known| known.as_str().eq_ignore_ascii_case(protocol));
    let port = port.parse().ok().filter(|port| *port != 0);
    let both = protocol.zip(port).map(Some);
    both.ok_or_else(|| {
        ApiError::usage(format!("{text} is no port: give one such as 80, 53/udp, 9/sctp or icmp"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_may_name_its_protocol() {
        assert_eq!(parse("80").unwrap(), Some((Protocol::Tcp, 80)));
        assert_eq!(parse("53/UDP").unwrap(), Some((Protocol::Udp, 53)));
        assert_eq!(parse("icmp").unwrap(), None);
        for wrong in ["", "0", "http", "80/", "80/icmp", "65536", "-1"] {
            assert!(parse(wrong).unwrap_err().message.contains("53/udp"), "{wrong}");
        }
    }
}
