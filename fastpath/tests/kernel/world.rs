//! RAII network namespaces, and the test hosts and containers in them.

use std::fs::File;
use std::future::Future;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::panic::resume_unwind;
use std::thread;
use std::time::Duration;

use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, socket};
use weft_fastpath::{
    BridgeName, ContainerLink, ContainerPort, ContainerRoute, Desired, Error, Fastpath, MacAddr,
    PortId, Sleeve,
};

/// The MTU of everything in these tests.
pub(crate) const MTU: u32 = 1450;
/// How often a test looks for something that must happen. Only a busy machine needs more than a
/// few.
pub(crate) const POLLS: usize = 1500;

/// A private network namespace, which is destroyed on drop.
pub(crate) struct Namespace {
    descriptor: OwnedFd,
}

impl Namespace {
    pub(crate) fn new() -> Self {
        let make = || {
            if let Err(errno) = unshare(CloneFlags::CLONE_NEWNET) {
                panic!(
                    "cannot make a network namespace ({errno}): run as root, or under `unshare \
                     -Urnm`"
                );
            }
            File::open("/proc/thread-self/ns/net")
                .expect("a thread has a network namespace")
                .into()
        };
        Self {
            descriptor: joined(thread::scope(|scope| scope.spawn(make).join())),
        }
    }

    pub(crate) fn descriptor(&self) -> BorrowedFd<'_> {
        self.descriptor.as_fd()
    }

    /// Runs on a thread in this namespace.
    pub(crate) fn run<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        let enter = || {
            setns(&self.descriptor, CloneFlags::CLONE_NEWNET).expect("we made this namespace");
            work()
        };
        joined(thread::scope(|scope| scope.spawn(enter).join()))
    }

    /// Runs on a thread in this namespace, on a runtime of its own.
    pub(crate) fn block_on<T: Send, F: Future<Output = T>>(
        &self,
        work: impl FnOnce() -> F + Send,
    ) -> T {
        self.run(|| {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .expect("a runtime");
            runtime.block_on(async { work().await })
        })
    }

    /// A route netlink socket that was opened inside.
    pub(crate) fn netlink(&self) -> OwnedFd {
        self.run(|| {
            let protocol = SockProtocol::NetlinkRoute;
            socket(
                AddressFamily::Netlink,
                SockType::Raw,
                SockFlag::SOCK_CLOEXEC,
                protocol,
            )
            .expect("netlink")
        })
    }

    /// Whether it has an interface with this name.
    pub(crate) fn has(&self, name: &str) -> bool {
        self.run(|| nix::net::if_::if_nametoindex(name).is_ok())
    }

    pub(crate) fn index(&self, name: &str) -> u32 {
        self.run(|| {
            nix::net::if_::if_nametoindex(name).unwrap_or_else(|errno| panic!("{name}: {errno}"))
        })
    }

    /// Returns the names of its interfaces.
    pub(crate) fn interfaces(&self) -> Vec<String> {
        self.run(|| {
            let text = std::fs::read_to_string("/proc/thread-self/net/dev").expect("proc");
            text.lines()
                .skip(2)
                .filter_map(|line| Some(line.split_once(':')?.0.trim().to_owned()))
                .collect()
        })
    }

    /// Waits until the interface is gone. The kernel deletes the devices of a destroyed namespace
    /// asynchronously.
    pub(crate) fn wait_without(&self, name: &str) {
        self.block_on(|| async {
            for _ in 0..POLLS {
                if nix::net::if_::if_nametoindex(name).is_err() {
                    return;
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            panic!("{name} is still there");
        });
    }
}

/// Prints a measured time. Only a timed run (`WEFT_TIMED=1`, see `docs/testing.md`) enforces its
/// limit.
#[expect(
    clippy::print_stdout,
    reason = "measurements are read with --nocapture"
)]
pub(crate) fn assert_in_time(took: Duration, limit: Duration) {
    println!("it took {took:?}; the limit is {limit:?}");
    let is_timed = std::env::var_os("WEFT_TIMED").is_some_and(|value| !value.is_empty());
    assert!(took < limit || !is_timed, "it took {took:?}");
}

fn joined<T>(result: thread::Result<T>) -> T {
    result.unwrap_or_else(|panic| resume_unwind(panic))
}

/// Returns the desired state of a host with a bridge and a sleeve pair without offloads.
pub(crate) fn desired_state() -> Desired {
    let mut desired = Desired::new(
        BridgeName::default(),
        MacAddr::from_peer(0x1122_3344_5566_7788),
        MTU,
    );
    desired.sleeve = Some(Sleeve { offloads: false });
    desired
}

/// As [`desired_state`], with these containers journaled.
pub(crate) fn desired_with(ids: &[&str]) -> Desired {
    let mut desired = desired_state();
    for id in ids {
        desired.ports.insert(
            port(id),
            ContainerPort {
                mtu: MTU,
                up: true,
                hairpin: true,
            },
        );
    }
    desired
}

pub(crate) fn port(id: &str) -> PortId {
    PortId::new(id, "eth0").expect("a good id")
}

pub(crate) fn host_veth(id: &str) -> String {
    BridgeName::default().host_veth(&port(id))
}

pub(crate) fn fastpath() -> Fastpath {
    Fastpath::new(BridgeName::default()).expect("netlink")
}

/// A link for container `id` with address 10.32.0.`last`/12.
pub(crate) fn link(id: &str, last: u8) -> ContainerLink {
    let address = std::net::Ipv4Addr::new(10, 32, 0, last);
    ContainerLink {
        id: id.to_owned(),
        ifname: "eth0".to_owned(),
        mac: MacAddr::from_ip(address),
        addresses: vec![format!("{address}/12").parse().expect("an address")],
        mtu: MTU,
        default_routes: vec![(ipnet::IpNet::default(), None)],
        routes: Vec::new(),
        hairpin: true,
        plain_spoof_check: true,
        leased_at: 1,
    }
}

/// A default route through this IPv4 gateway.
pub(crate) fn default_via(gateway: &str) -> Vec<ContainerRoute> {
    vec![(
        ipnet::IpNet::default(),
        Some(gateway.parse().expect("an address")),
    )]
}

/// Returns a host that has converged to `desired`.
pub(crate) fn host(desired: &Desired) -> Namespace {
    let host = Namespace::new();
    host.block_on(|| async { fastpath().converge(desired).await.map(drop) })
        .expect("converges");
    host
}

/// Attaches a container like a freshly started router. Returns the ifindex of the host veth.
pub(crate) fn attach(
    host: &Namespace,
    container: &Namespace,
    link: &ContainerLink,
) -> Result<u32, Error> {
    let netlink = container.netlink();
    host.block_on(|| async {
        weft_fastpath::attach(&mut fastpath(), link, container.descriptor(), netlink).await
    })?;
    let port = PortId::new(&link.id, &link.ifname)?;
    Ok(host.index(&BridgeName::default().host_veth(&port)))
}

/// Duplicates a descriptor.
pub(crate) fn again(descriptor: &OwnedFd) -> OwnedFd {
    assert!(descriptor.as_raw_fd() >= 0);
    descriptor.try_clone().expect("a descriptor")
}

/// Removes the link `eth0` of a container, which must succeed.
pub(crate) async fn detach(fastpath: &mut Fastpath, id: &str) {
    let port = PortId::new(id, "eth0").unwrap();
    let failed = fastpath.detach_all(&[port].into()).await;
    assert!(failed.is_empty(), "{failed:?}");
}
