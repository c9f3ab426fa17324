//! Records who reaches what, and finds the differences later.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::Result;
use weft_tests::deadline;
use weft_tests::timing::Mode;
use weft_tests::traffic::ECHO_PORT;

use super::LIMIT;
use super::equipment::{MANAGEMENT, TUNNELLED};
use super::lab::{FAR, FORWARDED_PORT, GUEST, HOST, Lab, NEIGHBOUR, RELAYED_PORT, STORAGE, VAULT};

const TIMEOUT: Duration = Duration::from_millis(700);
const PORTS: [u16; 2] = [ECHO_PORT, FORWARDED_PORT];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Probe {
    client: &'static str,
    to: SocketAddr,
    is_tcp: bool,
}

impl Probe {
    /// Fails unless a server answers.
    fn send(self) -> Result<()> {
        if self.is_tcp {
            TcpStream::connect_timeout(&self.to, TIMEOUT)?;
            return Ok(());
        }
        let socket = UdpSocket::bind((if self.to.is_ipv4() { "0.0.0.0" } else { "::" }, 0))?;
        socket.set_broadcast(true)?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        socket.send_to(b"?", self.to)?;
        socket.recv(&mut [0])?;
        Ok(())
    }
}

/// Whether each probe was answered before Weft, and whether it must be now.
#[derive(Default)]
pub(super) struct Probes {
    before: BTreeMap<Probe, bool>,
    expected: BTreeMap<Probe, bool>,
}

impl Probes {
    /// Lets everyone try every address, until two rounds in a row have found nothing new.
    pub(super) fn record(lab: &Lab<'_>) -> Result<Self> {
        let mut probes = Self::default();
        let remote = [lab.draw.operator, lab.draw.resolver];
        for client in ["host", "guest", "neighbour", "far"] {
            for address in HOST {
                probes.expect_closed(client, address.parse()?);
            }
            for address in [NEIGHBOUR, GUEST, FAR, STORAGE, VAULT, remote].concat() {
                probes.expect(client, (address.parse()?, ECHO_PORT), false);
            }
        }
        // With bridge netfilter, a forward that leaves by its own bridge port needs hairpin mode.
        if lab.draw.lan == "eth0" || !lab.draw.forwards {
            probes.expect_tcp(
                "neighbour",
                (HOST[0].parse()?, RELAYED_PORT),
                lab.draw.forwards,
            );
        }
        if lab.draw.equipment.has_vrf {
            for address in MANAGEMENT {
                probes.expect_tcp("console", (address.parse()?, ECHO_PORT), true);
            }
        }
        if lab.draw.equipment.machines.is_some() {
            probes.expect("vm1", (TUNNELLED.parse()?, ECHO_PORT), true);
        }
        let mut stable_rounds = 0;
        while stable_rounds < 2 {
            stable_rounds += 1;
            for probe in probes.answered(lab)? {
                if probes.expected.insert(probe, true) == Some(false) {
                    stable_rounds = 0;
                }
            }
        }
        probes.before = probes.expected.clone();
        Ok(probes)
    }

    pub(super) fn expect_tcp(&mut self, client: &'static str, to: (IpAddr, u16), is_open: bool) {
        self.expected.insert(
            Probe {
                client,
                to: to.into(),
                is_tcp: true,
            },
            is_open,
        );
    }

    pub(super) fn expect(&mut self, client: &'static str, to: (IpAddr, u16), is_open: bool) {
        let to = to.into();
        for is_tcp in [true, false] {
            self.expected.insert(Probe { client, to, is_tcp }, is_open);
        }
    }

    pub(super) fn expect_closed(&mut self, client: &'static str, address: IpAddr) {
        for port in PORTS {
            self.expect(client, (address, port), false);
        }
    }

    pub(super) fn expect_as_before(&mut self) {
        self.expected = self.before.clone();
    }

    /// Probes until all that should be open has answered, and then once more, because only then is
    /// the change sure to be in effect. A probe that differs is reported only once.
    pub(super) fn differences(&mut self, lab: &Lab<'_>) -> Result<Vec<String>> {
        let end = deadline::now() + Mode::current().timeout(LIMIT);
        let mut answered = BTreeSet::new();
        for _ in 0..2 {
            let mut missing = self.expected.clone();
            missing.retain(|_, is_open| *is_open);
            answered.retain(|probe| !missing.contains_key(probe));
            loop {
                answered.extend(self.answered(lab)?);
                missing.retain(|probe, _| !answered.contains(probe));
                if missing.is_empty() || deadline::now() > end {
                    break;
                }
            }
        }
        let differing = self
            .expected
            .extract_if(.., |probe, is_open| *is_open != answered.contains(probe));
        let describe =
            |(probe, is_open)| format!("{probe:?} is {}", if is_open { "closed" } else { "open" });
        Ok(differing.map(describe).collect())
    }

    fn answered(&self, lab: &Lab<'_>) -> Result<Vec<Probe>> {
        let mut running = Vec::new();
        for &probe in self.expected.keys() {
            running.push((probe, lab.client(probe.client)?.spawn(move || probe.send())));
        }
        let answered = running
            .into_iter()
            .filter_map(|(probe, thread)| matches!(thread.join(), Ok(Ok(()))).then_some(probe));
        Ok(answered.collect())
    }
}
