//! The checks of `weft doctor` that need only this host: ports, MTU and clock. They also work
//! without a router.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpListener, UdpSocket};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use weft_api::{Code, Finding, Host, Problem, Severity};
use weft_gossip::is_private;

use super::taken_ports::{TakenPorts, missing_address};
use crate::config::Ports;

/// The start of 2024, in Unix time. A system clock that shows an earlier time is assumed never to
/// have been set.
const PLAUSIBLE: Duration = Duration::from_secs(1_704_067_200);

/// The discard port (RFC 863). It is used only for route lookups; nothing is sent.
const DISCARD: u16 = 9;

/// The address and the ports that a router listens on.
#[derive(Clone, Copy, Debug)]
pub struct Listening {
    /// The address; `None` for all addresses.
    pub listen: Option<IpAddr>,
    /// The ports.
    pub ports: Ports,
    /// Whether sleeve uses the UDP port of the mesh.
    pub sleeve: bool,
    /// The ports that the router could not bind.
    pub taken: TakenPorts,
}

impl Listening {
    /// Checks that the router's ports are free. Used when no router is running.
    #[must_use]
    pub fn free_lines(&self) -> Vec<Finding> {
        let Ports { mesh, vxlan } = self.ports;
        let mut lines = vec![free("TCP", mesh, self.bind_tcp(mesh))];
        lines.extend([mesh, vxlan].map(|port| free("UDP", port, self.bind_udp(port))));
        lines
    }

    /// Checks the ports of the running router.
    #[must_use]
    pub fn held_lines(&self, host: &Host) -> Vec<Finding> {
        if self.taken != TakenPorts::default() {
            // The reconciler's status already reports ports that could not be bound.
            return Vec::new();
        }
        let mesh = self.ports.mesh;
        let mut lines = vec![self.held(host, "TCP", self.bind_tcp(mesh))];
        if self.sleeve {
            lines.push(self.held(host, "UDP", self.bind_udp(mesh)));
        }
        // A missing listen address gives the same finding for both protocols.
        lines.dedup();
        lines
    }

    /// Checks that the running router holds its mesh port. `bound` is the result of a test bind,
    /// which should fail.
    fn held(&self, host: &Host, protocol: &str, bound: io::Result<()>) -> Finding {
        let port = format!("{protocol} {}", self.ports.mesh);
        match bound {
            Ok(()) => Finding::error(
                Code::PortUnavailable,
                &port,
                format!("the router no longer listens on {port}"),
                format!(
                    "restart the router; {} says why it lost the port",
                    host.log()
                ),
            ),
            Err(error) if error.kind() == ErrorKind::AddrInUse => {
                Finding::passed("port", format!("{port} is used by this router"))
            }
            Err(error) if error.kind() == ErrorKind::AddrNotAvailable => {
                missing_address(self.address(), &host.setting("listen")).into()
            }
            Err(error) => Finding::skipped("port", format!("{port}: {error}")),
        }
    }

    fn address(&self) -> IpAddr {
        self.listen.unwrap_or(Ipv4Addr::UNSPECIFIED.into())
    }

    fn bind_tcp(&self, port: u16) -> io::Result<()> {
        TcpListener::bind((self.address(), port)).map(drop)
    }

    fn bind_udp(&self, port: u16) -> io::Result<()> {
        UdpSocket::bind((self.address(), port)).map(drop)
    }
}

/// Returns the kernel's random boot id.
#[must_use]
pub fn boot_id() -> Option<String> {
    let id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    Some(id.trim().to_owned())
}

/// Returns the source address for packets to a peer, without sending any.
#[must_use]
pub fn address_towards(peer: IpAddr, listen: IpAddr) -> Option<IpAddr> {
    let any = if peer.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    let from = if listen.is_unspecified() { any } else { listen };
    let socket = UdpSocket::bind((from, 0)).ok()?;
    socket.connect((peer, DISCARD)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// Whether packets for a private address would take the default route, from a public address. They
/// cannot arrive across the internet, and providers lock the servers that send them.
#[must_use]
pub fn leaks_to_provider(peer: IpAddr, listen: IpAddr) -> bool {
    is_private(peer)
        && weft_fastpath::source_by_default_route(peer, listen)
            .is_some_and(|source| !is_private(source))
}

/// Returns the gateway of the default route for IPv4.
#[must_use]
pub fn gateway() -> Option<Ipv4Addr> {
    let routes = std::fs::read_to_string("/proc/thread-self/net/route").ok()?;
    routes.lines().find_map(|line| {
        let columns: Vec<&str> = line.split_whitespace().collect();
        let [_interface, "00000000", gateway, ..] = columns[..] else {
            return None;
        };
        let gateway = u32::from_str_radix(gateway, 16)
            .ok()
            .filter(|gateway| *gateway != 0)?;
        // The kernel prints the big-endian address as if it were a native integer.
        Some(gateway.to_ne_bytes().into())
    })
}

/// Checks a port that should be free; `bound` is the result of binding it.
fn free(protocol: &str, number: u16, bound: io::Result<()>) -> Finding {
    let port = format!("{protocol} {number}");
    match bound {
        Ok(()) => Finding::passed("port", format!("{port} is free")),
        // The port may be held by the VXLAN device of a stopped router, so this is only a warning.
        Err(error) if error.kind() == ErrorKind::AddrInUse => Finding::warning(
            Code::PortUnavailable,
            &port,
            format!("{port} is in use"),
            format!(
                "a stopped router keeps its VXLAN port, which is harmless; otherwise stop the \
                 process that `ss -antup sport {number}` shows"
            ),
        ),
        Err(error) => Finding::skipped("port", format!("{port}: {error}")),
    }
}

/// Checks that the containers' MTU fits the underlay. `most` is the largest MTU that leaves room
/// for the VXLAN overhead. Sleeve fragments larger frames, so with it they only cost speed.
#[must_use]
pub fn mtu_line(host: &Host, containers: u32, most: u32, has_sleeve: bool) -> Finding {
    if containers <= most {
        let text = format!("{containers} bytes in containers; this host's links allow {most}");
        return Finding::passed("mtu", text);
    }
    let problem = Problem::error(
        Code::MtuTooLarge,
        "mtu",
        format!(
            "{containers} bytes in containers, but the path to the peers allows only {most} after \
             encapsulation overhead"
        ),
        format!(
            "raise the MTU of the network; or set {} to {most} on every host, restart the routers, \
             and then the containers",
            host.setting("mtu")
        ),
    );
    if !has_sleeve {
        return problem.into();
    }
    let message = format!("{}, so large packets are fragmented", problem.message);
    Problem {
        severity: Severity::Warning,
        message,
        ..problem
    }
    .into()
}

/// Checks that the clock was set.
#[must_use]
#[expect(
    clippy::disallowed_methods,
    reason = "the shell in io/ reads the clock"
)]
pub fn clock_line() -> Finding {
    check_clock(SystemTime::now())
}

fn check_clock(now: SystemTime) -> Finding {
    if now
        .duration_since(UNIX_EPOCH)
        .is_ok_and(|since| since >= PLAUSIBLE)
    {
        return Finding::passed("clock", "the system clock looks right");
    }
    Finding::warning(
        Code::ClockUnset,
        "clock",
        "the system clock is set to a date before 2024",
        "set the system clock, which dates the log and the leases of addresses",
    )
}

#[cfg(test)]
pub(super) mod tests {
    use weft_api::Diagnosis;

    use super::*;

    /// Returns the problem with this code that the JSON of `weft doctor` has for these findings.
    pub(crate) fn assert_problem(
        findings: impl IntoIterator<Item = Finding>,
        code: Code,
    ) -> Problem {
        let json = serde_json::to_string(&Diagnosis::new(findings, "host1")).unwrap();
        let problems = serde_json::from_str::<Diagnosis>(&json).unwrap().problems;
        problems
            .into_iter()
            .find(|problem| problem.code == code)
            .expect(&json)
    }

    #[test]
    fn a_port_is_reported_as_free_in_use_or_lost() {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let port = socket.local_addr().unwrap().port();
        let ports = Ports {
            mesh: port,
            vxlan: port,
        };
        let listen = Some(Ipv4Addr::LOCALHOST.into());
        let listening = Listening {
            listen,
            ports,
            sleeve: true,
            taken: TakenPorts::default(),
        };
        let held = |bound| listening.held(&Host::default(), "UDP", bound);
        assert_eq!(held(listening.bind_udp(port)).problem(), None);
        assert!(assert_problem([held(Ok(()))], Code::PortUnavailable).is_error());
        assert_problem(
            [held(Err(ErrorKind::AddrNotAvailable.into()))],
            Code::ListenAddressMissing,
        );
        assert!(!assert_problem(listening.free_lines(), Code::PortUnavailable).is_error());
        assert_eq!(free("UDP", port, Ok(())).problem(), None);
    }

    #[test]
    fn an_mtu_that_does_not_fit_with_the_overhead_is_an_error_without_sleeve() {
        assert!(
            !assert_problem(
                [mtu_line(&Host::default(), 1451, 1450, true)],
                Code::MtuTooLarge
            )
            .is_error()
        );
        assert!(
            mtu_line(&Host::default(), 1450, 1450, false)
                .problem()
                .is_none()
        );
        assert!(
            assert_problem(
                [mtu_line(&Host::default(), 1451, 1450, false)],
                Code::MtuTooLarge
            )
            .is_error()
        );
    }

    #[test]
    fn a_clock_that_was_never_set_is_reported() {
        assert!(!assert_problem([check_clock(UNIX_EPOCH)], Code::ClockUnset).is_error());
        assert_eq!(check_clock(UNIX_EPOCH + PLAUSIBLE).problem(), None);
    }
}
