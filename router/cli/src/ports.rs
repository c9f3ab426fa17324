//! Names the process that holds a port. The client does this, because the router has dropped the
//! capabilities to read `/proc/PID/fd` of other processes.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::{fmt, fs};

use weft_api::{Code, DNS_ADDRESS, Problem};
use weft_router::config::Config;

/// The name of Weave Net's router, which has the same default ports.
const WEAVE_ROUTER: &str = "weaver";
const WEAVE_ADVICE: &str = "give Weft other ports while both run, as docs/migration.md shows";
/// The state of a listening socket in `/proc/net/tcp`.
const LISTEN: &str = "0A";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Protocol {
    Tcp,
    Udp,
}

/// A port that the router binds.
#[derive(Clone, Copy, Debug)]
struct Port(Protocol, SocketAddr);

/// What has bound a port.
enum Holder {
    Process {
        name: String,
        pid: u32,
    },
    /// The VXLAN device of Weave Net, which outlives its router.
    WeaveDevice(String),
}

/// Returns a problem for each port that a first launch with `config` needs, and that another
/// program holds. It binds nothing, so it cannot disturb a router that is starting.
pub(super) fn in_use(config: &Config) -> Vec<Problem> {
    let listen = config.listen.unwrap_or(Ipv4Addr::UNSPECIFIED.into());
    let mesh = SocketAddr::new(listen, config.ports.mesh);
    let mut needed = vec![("port", Port(Protocol::Tcp, mesh))];
    if config.sleeve {
        needed.push(("port", Port(Protocol::Udp, mesh)));
    }
    if let Some(metrics) = config.metrics {
        needed.push(("metrics", Port(Protocol::Tcp, metrics)));
    }

    let mut problems = Vec::new();
    for (setting, port) in needed {
        let Some(holder) = port.holder() else {
            continue;
        };
        let remedy = if holder.is_weave() {
            WEAVE_ADVICE.to_owned()
        } else {
            format!("stop that process, or change the setting `{setting}`")
        };
        let message = format!("{port} is in use by {holder}");
        problems.push(Problem::error(Code::PortUnavailable, port, message, remedy));
    }
    problems
}

/// Adds the holder to each problem about a port, if this user can see it.
pub(super) fn name_holders(problems: &mut [Problem]) {
    for problem in problems {
        let Some(holder) = Port::of(problem).into_iter().find_map(Port::holder) else {
            continue;
        };
        problem.message = format!("{}; {holder} holds the port", problem.message);
        if holder.is_weave() {
            problem.remedy = WEAVE_ADVICE.into();
        }
    }
}

/// Names the process that keeps the DNS server from its port, if this user can see it.
pub(super) fn dns_holder() -> Option<String> {
    let holder = Port::of_dns_server().into_iter().find_map(Port::holder)?;
    Some(holder.to_string())
}

impl Port {
    fn of_dns_server() -> [Self; 2] {
        [Protocol::Udp, Protocol::Tcp].map(|protocol| Self(protocol, (DNS_ADDRESS, 53).into()))
    }

    /// Returns the ports that a problem is about.
    fn of(problem: &Problem) -> Vec<Self> {
        if problem.code == Code::DnsServerFailed {
            Self::of_dns_server().into()
        } else if matches!(problem.code, Code::PortUnavailable | Code::VxlanFailed) {
            Self::parse(&problem.subject).into_iter().collect()
        } else {
            Vec::new()
        }
    }

    /// Parses a subject such as `TCP 6783`. The router's problems about ports must keep this form,
    /// or their holders go unnamed.
    fn parse(subject: &str) -> Option<Self> {
        let (protocol, number) = match subject.split_once(' ')? {
            ("TCP", number) => (Protocol::Tcp, number),
            ("UDP", number) => (Protocol::Udp, number),
            _ => return None,
        };
        let address = SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), number.parse().ok()?);
        Some(Self(protocol, address))
    }

    fn holder(self) -> Option<Holder> {
        let tables = match self.0 {
            Protocol::Tcp => ["tcp", "tcp6"],
            Protocol::Udp => ["udp", "udp6"],
        };
        let tables = tables.map(|table| {
            fs::read_to_string(format!("/proc/thread-self/net/{table}")).unwrap_or_default()
        });
        let mut inodes = tables
            .iter()
            .flat_map(|table| table.lines())
            .filter_map(|line| self.conflicting_inode(line));
        // The socket of a VXLAN device belongs to the kernel, so no process has it open.
        inodes.find_map(|inode| {
            Holder::process(inode).or_else(|| Holder::weave_device(self.1.port()))
        })
    }

    /// Returns the inode of the socket in a line of `/proc/net/tcp` or its like, if it keeps this
    /// port from being bound.
    fn conflicting_inode(self, line: &str) -> Option<&str> {
        let Self(protocol, wanted) = self;
        let columns: Vec<&str> = line.split_whitespace().collect();
        let [_, local, _, state, _, _, _, _, _, inode, ..] = columns[..] else {
            return None;
        };
        let bound = parse_address(local)?;
        let overlaps = bound.ip() == wanted.ip()
            || bound.ip().is_unspecified()
            || wanted.ip().is_unspecified();
        let is_server = protocol == Protocol::Udp || state == LISTEN;
        (bound.port() == wanted.port() && overlaps && is_server).then_some(inode)
    }
}

/// Parses `ADDRESS:PORT` in hexadecimal, where the address consists of 32-bit words in the host's
/// byte order.
pub(super) fn parse_address(text: &str) -> Option<SocketAddr> {
    let (address, port) = text.split_once(':')?;
    let word = |at: usize| {
        u32::from_str_radix(address.get(8 * at..8 * at + 8)?, 16)
            .ok()
            .map(u32::to_ne_bytes)
    };
    let address = if address.len() == 8 {
        IpAddr::from(word(0)?)
    } else {
        let words = [word(0)?, word(1)?, word(2)?, word(3)?];
        IpAddr::from(<[u8; 16]>::try_from(words.as_flattened()).ok()?)
    };
    let port = u16::from_str_radix(port, 16).ok()?;
    Some(SocketAddr::new(address.to_canonical(), port))
}

impl Holder {
    /// Finds a process that has the socket with this inode open.
    fn process(inode: &str) -> Option<Self> {
        let socket = format!("socket:[{inode}]");
        let has_socket = |pid: &u32| {
            // The process may have ended, or belong to another user.
            let Ok(descriptors) = fs::read_dir(format!("/proc/{pid}/fd")) else {
                return false;
            };
            descriptors.flatten().any(|descriptor| {
                fs::read_link(descriptor.path()).is_ok_and(|link| link.as_os_str() == &*socket)
            })
        };
        let entries = fs::read_dir("/proc").ok()?.flatten();
        let pid = entries
            .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
            .find(has_socket)?;
        // A process chooses its own name, which may contain control characters.
        let name = fs::read(format!("/proc/{pid}/comm"))
            .ok()?
            .trim_ascii_end()
            .escape_ascii()
            .to_string();
        Some(Self::Process { name, pid })
    }

    fn weave_device(port: u16) -> Option<Self> {
        let name = format!("vxlan-{port}");
        nix::net::if_::if_nametoindex(name.as_str())
            .is_ok()
            .then_some(Self::WeaveDevice(name))
    }

    fn is_weave(&self) -> bool {
        match self {
            Self::Process { name, .. } => name == WEAVE_ROUTER,
            Self::WeaveDevice(_) => true,
        }
    }
}

impl fmt::Display for Port {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Protocol::Tcp => write!(f, "TCP {}", self.1.port()),
            Protocol::Udp => write!(f, "UDP {}", self.1.port()),
        }
    }
}

impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Process { name, pid } if self.is_weave() => {
                write!(f, "Weave Net ({name}, pid {pid})")
            }
            Self::Process { name, pid } => write!(f, "{name} (pid {pid})"),
            Self::WeaveDevice(name) => write!(f, "Weave Net (the interface {name})"),
        }
    }
}
