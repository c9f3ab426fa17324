//! Reads, writes and refreshes FDB and neighbour entries over netlink. `link::fdb` decides which
//! entries are needed, and in which order they change.
//!
//! The time for an FDB dump grows with the square of its size. So single entries are looked up, and
//! a [`Dump`] has its own thread.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use netlink_packet_core::{DefaultNla, NLM_F_APPEND, NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use netlink_packet_route::route::RouteProtocol;
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use tokio::sync::oneshot;

use super::observe::{self, Observed};
use crate::MacAddr;
use crate::error::Error;
use crate::io::batch::{self, Batches, Request};
use crate::io::netlink::Kernel;
use crate::io::sys;
use crate::link::fdb::{Entry, EntryChanges, Fdb};
use crate::link::{Kind, Link};
use crate::names::BridgeName;
use crate::uplink::{Underlay, UplinkPort};

/// The mark on our neighbour entries (`NDA_PROTOCOL`, since Linux 5.0).
pub(crate) const NEIGHBOUR_MARK: RouteProtocol = RouteProtocol::Other(b'w');

/// Stands in for the UDP port where only bridge FDB entries are read, which have none.
const NO_VXLAN_PORT: u16 = 0;

/// One FDB entry, as the kernel dumps it.
struct Row {
    mac: MacAddr,
    /// The remote VTEP of a VXLAN FDB entry, or `None` for a bridge FDB entry.
    host: Option<SocketAddr>,
    /// Whether the entry ages.
    dynamic: bool,
}

/// A running dump of the FDB entries of the uplinks and of the neighbour entries of the bridge.
pub struct Dump(oneshot::Receiver<Result<Fdb, Error>>);

impl Dump {
    /// Waits for the entries. Those that changed during the dump may be missing or outdated.
    /// Cancel-safe, but must not be called again once it has returned.
    ///
    /// # Errors
    /// Fails if a netlink request fails.
    pub async fn finish(&mut self) -> Result<Fdb, Error> {
        (&mut self.0)
            .await
            .map_err(|error| Error::kernel("FDB entries", "list", &io::Error::other(error)))?
    }
}

/// Reads and writes the FDB and neighbour entries of one bridge.
pub struct KernelEntries {
    bridge: BridgeName,
    pub(crate) kernel: Kernel,
    batches: Batches,
}

impl KernelEntries {
    /// How often to call [`Self::refresh`]. The ageing time is 300 seconds.
    pub const REFRESH_INTERVAL: Duration = Duration::from_secs(100);

    pub(crate) fn open(bridge: BridgeName, kernel: Kernel) -> Result<Self, Error> {
        let batches =
            Batches::open().map_err(|error| Error::kernel("netlink socket", "open", &error))?;
        Ok(Self {
            bridge,
            kernel,
            batches,
        })
    }

    /// Applies the writes and then the removals, continuing after failures.
    ///
    /// # Errors
    /// Fails for the first entry that the kernel rejected, or whose port does not exist. The caller
    /// should then call [`Fastpath::converge`](crate::Fastpath::converge), which also creates the
    /// IPv6 VXLAN device when it is needed.
    pub async fn write(&self, changes: &EntryChanges) -> Result<(), Error> {
        let indices = self.indices()?;
        let writes = changes
            .writes
            .iter()
            .filter_map(|entry| write_request(entry, &indices, NeighbourFlags::empty()));
        let removals = changes
            .removals
            .iter()
            .filter_map(|entry| remove_request(entry, &indices));
        self.send(writes.chain(removals).collect()).await?;

        // The entries of a missing uplink were skipped above.
        for port in changes.writes.iter().filter_map(Entry::port) {
            if !indices.ports.contains_key(&port) {
                let uplink = self.bridge.uplink(port);
                return Err(Error::refused(uplink, "it does not exist (yet)"));
            }
        }
        Ok(())
    }

    /// Refreshes the dynamic FDB entries before they age out. Bridge entries that differ from
    /// `wanted` are left unchanged, because the address may just have moved to a local port.
    ///
    /// # Errors
    /// Fails if a netlink request times out, or if the kernel rejects an entry. The error names the
    /// first rejected entry.
    pub async fn refresh(&self, wanted: &Fdb) -> Result<(), Error> {
        let indices = self.indices()?;
        let found = self.look_up(wanted.ports.keys().copied(), &indices).await?;
        let is_in_place = |entry: &Entry| match entry {
            Entry::Port { mac, port } => found.get(mac) == indices.ports.get(port),
            Entry::Host { .. } | Entry::Flood { .. } | Entry::Neighbour { .. } => true,
        };
        let existing = wanted.entries().filter(Entry::ages).filter(is_in_place);
        // Without `NTF_USE`, the kernel does not reset the age of a bridge FDB entry.
        let requests =
            existing.filter_map(|entry| write_request(&entry, &indices, NeighbourFlags::Use));
        self.send(requests.collect()).await
    }

    /// Returns the ifindex of the port for each of these addresses that has a dynamic entry in the
    /// bridge FDB.
    async fn look_up(
        &self,
        macs: impl Iterator<Item = MacAddr>,
        indices: &Indices,
    ) -> Result<BTreeMap<MacAddr, u32>, Error> {
        let mut found = BTreeMap::new();
        let Some(bridge) = indices.bridge else {
            return Ok(found);
        };
        let request = |mac: MacAddr| {
            let mut message = NeighbourMessage::default();
            message.header.family = AddressFamily::Bridge;
            message.attributes = vec![
                NeighbourAttribute::Controller(bridge),
                NeighbourAttribute::LinkLayerAddress(mac.octets().to_vec()),
            ];
            (RouteNetlinkMessage::GetNeighbour(message), 0)
        };
        let note = |reply| {
            if let RouteNetlinkMessage::NewNeighbour(message) = reply
                && let Some(row) = row(&message, NO_VXLAN_PORT)
                && row.dynamic
            {
                found.insert(row.mac, message.header.ifindex);
            }
        };
        let failed = |error: &io::Error| Error::kernel("FDB entries", "look up", error);
        let refused = self
            .batches
            .ask(macs.map(request).collect(), note)
            .await
            .map_err(|error| failed(&error))?;
        for (_, error) in &refused {
            // `ENOENT` is the reply for an address without an entry.
            if error.raw_os_error() != Some(libc::ENOENT) {
                return Err(failed(error));
            }
        }
        Ok(found)
    }

    /// Drops the writes that would take an address from the local port on which the bridge has
    /// learned it. The container has probably just moved here, and the peer's announcement is
    /// outdated.
    pub(crate) async fn spare_learned(&self, writes: &mut Vec<Entry>) -> Result<(), Error> {
        let mac = |entry: &Entry| {
            if let Entry::Port { mac, .. } = entry {
                Some(*mac)
            } else {
                None
            }
        };
        let indices = self.indices()?;
        let mut learned = self
            .look_up(writes.iter().filter_map(mac), &indices)
            .await?;
        learned.retain(|_, port| indices.ports.values().all(|uplink| uplink != port));
        writes.retain(|entry| mac(entry).is_none_or(|mac| !learned.contains_key(&mac)));
        Ok(())
    }

    /// Starts to read all entries.
    ///
    /// # Errors
    /// Fails if the interfaces cannot be listed, or if the thread cannot be started.
    pub async fn dump(&self) -> Result<Dump, Error> {
        let observed = observe::interfaces(&self.kernel).await?;
        let bridge = self.bridge.clone();
        let (sender, result) = oneshot::channel();
        let thread = std::thread::Builder::new().name("fdb-dump".to_owned());
        thread
            .spawn(move || drop(sender.send(read(&bridge, &observed))))
            .map_err(|error| Error::kernel("thread for FDB entries", "start", &error))?;
        Ok(Dump(result))
    }

    /// The addresses that the bridge has learned on local ports, with the name of the port.
    ///
    /// # Errors
    /// Fails if a netlink request fails or times out.
    pub async fn learned(&self) -> Result<BTreeMap<MacAddr, String>, Error> {
        let observed = observe::links(&self.kernel, &self.bridge).await?;
        learned(&self.bridge, &observed)
    }

    /// Removes the dynamic neighbour entries of the bridge whose address and MAC `is_stale`.
    ///
    /// # Errors
    /// Fails if a netlink request fails or times out.
    pub async fn forget_resolved(
        &self,
        is_stale: impl Fn(IpAddr, MacAddr) -> bool,
    ) -> Result<(), Error> {
        let indices = self.indices()?;
        let Some(bridge) = indices.bridge else {
            return Ok(());
        };
        let is_dynamic = |entry: &NeighbourMessage| {
            !(NeighbourState::Permanent | NeighbourState::NoArp).intersects(entry.header.state)
        };
        let mut resolved = neighbours(&self.bridge, bridge, is_dynamic)?;
        resolved.retain(|address, mac| is_stale(*address, *mac));
        let entries = resolved
            .into_iter()
            .map(|(address, mac)| Entry::Neighbour { address, mac });
        let requests = entries.filter_map(|entry| remove_request(&entry, &indices));
        self.send(requests.collect()).await
    }

    async fn send(&self, requests: Vec<(Entry, Request)>) -> Result<(), Error> {
        let (entries, requests): (Vec<Entry>, Vec<Request>) = requests.into_iter().unzip();
        let failed = |error| Error::kernel("FDB entries", "write", &error);
        let refused = self.batches.send(requests).await.map_err(failed)?;
        check_failures(&entries, refused)
    }

    /// Looks up the ifindex of the bridge and its uplinks by ioctl, which is faster than netlink.
    fn indices(&self) -> Result<Indices, Error> {
        let socket = self.kernel.socket()?;
        let index = |name: &str| sys::index(socket, name).ok();
        let ports = UplinkPort::ALL.into_iter();
        let ports = ports
            .filter_map(|port| Some((port, index(&self.bridge.uplink(port))?)))
            .collect();
        Ok(Indices {
            bridge: index(self.bridge.as_str()),
            ports,
        })
    }
}

/// The ifindex of the bridge and of each uplink, if it exists.
struct Indices {
    bridge: Option<u32>,
    ports: BTreeMap<UplinkPort, u32>,
}

/// Returns an error that names the first rejected entry, if any. `refused` holds indices into
/// `entries`.
fn check_failures(entries: &[Entry], mut refused: Vec<(usize, io::Error)>) -> Result<(), Error> {
    // Removing an entry that does not exist is not a failure.
    refused.retain(|(_, error)| error.raw_os_error() != Some(libc::ENOENT));
    let Some((at, error)) = refused.first() else {
        return Ok(());
    };
    let object = match (entries.get(*at), refused.len() - 1) {
        (Some(entry), 0) => format!("entry ({entry})"),
        (Some(entry), more) => format!("entry ({entry}) and {more} more"),
        (None, _) => "FDB entries".to_owned(),
    };
    let error = Error::kernel(object, "write", error);
    let ages = entries.get(*at).is_some_and(Entry::ages);
    // The kernel accepts dynamic entries only on ports in the forwarding state.
    Err(if ages && error.is(&[libc::EPERM]) {
        error.because("the bridge port is not up")
    } else {
        error
    })
}

/// Returns the request that writes an entry, or `None` if its interface does not exist.
fn write_request(
    entry: &Entry,
    indices: &Indices,
    extra_flags: NeighbourFlags,
) -> Option<(Entry, Request)> {
    let mut message = message(entry, indices)?;
    message.header.state = match entry {
        // In a bridge FDB, "permanent" means a local address of the host, and `NUD_NOARP` means
        // static.
        Entry::Port { .. } if !entry.ages() => NeighbourState::NoArp,
        _ if entry.ages() => NeighbourState::Reachable,
        _ => NeighbourState::Permanent,
    };
    message.header.flags |= extra_flags;
    // All flood entries have the same MAC address, so each must be appended to the others.
    let how = if matches!(entry, Entry::Flood { .. }) {
        NLM_F_APPEND
    } else {
        NLM_F_REPLACE
    };
    let message = RouteNetlinkMessage::NewNeighbour(message);
    Some((*entry, (message, NLM_F_CREATE | how)))
}

/// The request that removes an entry; None if its interface does not exist.
fn remove_request(entry: &Entry, indices: &Indices) -> Option<(Entry, Request)> {
    let message = RouteNetlinkMessage::DelNeighbour(message(entry, indices)?);
    Some((*entry, (message, 0)))
}

/// Returns the netlink message that identifies an entry, for writing or removing it.
fn message(entry: &Entry, indices: &Indices) -> Option<NeighbourMessage> {
    use NeighbourAttribute::{Destination, LinkLayerAddress, Port, Protocol};
    let mut message = NeighbourMessage::default();
    message.header.ifindex = match entry.port() {
        Some(port) => *indices.ports.get(&port)?,
        None => indices.bridge?,
    };
    // `NTF_SELF` addresses the VXLAN device's own FDB, and `NTF_MASTER` that of its bridge.
    (message.header.family, message.header.flags) = match entry {
        Entry::Host { .. } | Entry::Flood { .. } => (AddressFamily::Bridge, NeighbourFlags::Own),
        Entry::Port { .. } => (AddressFamily::Bridge, NeighbourFlags::Controller),
        Entry::Neighbour { address, .. } => (family_of(*address), NeighbourFlags::empty()),
    };
    let link = |mac: MacAddr| LinkLayerAddress(mac.octets().to_vec());
    message.attributes = match *entry {
        Entry::Host { mac, to, .. } => {
            vec![link(mac), Destination(to.ip().into()), Port(to.port())]
        }
        Entry::Flood { to } => vec![
            link(MacAddr::ZERO),
            Destination(to.ip().into()),
            Port(to.port()),
        ],
        Entry::Port { mac, .. } => vec![link(mac)],
        Entry::Neighbour { address, mac } => {
            vec![
                Destination(address.into()),
                link(mac),
                Protocol(NEIGHBOUR_MARK),
            ]
        }
    };
    Some(message)
}

fn family_of(address: IpAddr) -> AddressFamily {
    if address.is_ipv4() {
        AddressFamily::Inet
    } else {
        AddressFamily::Inet6
    }
}

/// Reads the FDB entries of the uplinks and the neighbour entries of the bridge.
pub(super) fn read(bridge: &BridgeName, observed: &Observed) -> Result<Fdb, Error> {
    let mut fdb = Fdb::default();
    let Some(ours) = observed.seen.get(bridge.as_str()) else {
        return Ok(fdb);
    };
    for port in UplinkPort::ALL {
        let name = bridge.uplink(port);
        let Some((link, index)) = port_of(observed, bridge, &name) else {
            continue;
        };
        let vxlan_port = match &link.kind {
            Kind::Vxlan(settings) => settings.port,
            Kind::Bridge | Kind::Veth { .. } | Kind::Other(_) => NO_VXLAN_PORT,
        };
        if !link.owner.is_of(bridge) {
            continue;
        }
        for row in table(&name, index, vxlan_port)? {
            let entry = row.entry(port);
            // An uplink learns between joining the bridge and having learning disabled. If it has
            // learned an address that needs a static entry, omit the row, so that the plan writes
            // it.
            let is_learned = row.dynamic && row.host.is_none() && !entry.ages();
            if !is_learned {
                fdb.insert(entry);
            }
        }
    }

    let is_marked = |entry: &NeighbourMessage| {
        entry
            .attributes
            .contains(&NeighbourAttribute::Protocol(NEIGHBOUR_MARK))
    };
    fdb.neighbours = neighbours(bridge, ours.index, is_marked)?;
    Ok(fdb)
}

/// Reads the MAC addresses that the bridge has learned on local ports, and the port name of each.
/// The kernel walks the whole FDB once per port, and one walk takes half a millisecond with 20,000
/// entries.
pub(super) fn learned(
    bridge: &BridgeName,
    observed: &Observed,
) -> Result<BTreeMap<MacAddr, String>, Error> {
    let uplinks = UplinkPort::ALL.map(|port| bridge.uplink(port));
    let mut learned = BTreeMap::new();
    for name in observed.actual.links.keys() {
        if uplinks.contains(name) {
            continue;
        }
        if let Some((_, index)) = port_of(observed, bridge, name) {
            let rows = table(name, index, NO_VXLAN_PORT)?;
            let dynamic = rows
                .into_iter()
                .filter(|row| row.dynamic && row.host.is_none());
            learned.extend(dynamic.map(|row| (row.mac, name.clone())));
        }
    }
    Ok(learned)
}

/// Returns the interface `name` and its ifindex, if it is a port of our bridge.
fn port_of<'a>(observed: &'a Observed, bridge: &BridgeName, name: &str) -> Option<(&'a Link, u32)> {
    let link = observed.actual.links.get(name)?;
    if link.bridge.as_deref() != Some(bridge.as_str()) {
        return None;
    }
    Some((link, observed.seen.get(name)?.index))
}

impl Row {
    /// Converts the dumped FDB row into an `Entry`. `port` is the uplink that the row was read
    /// from.
    fn entry(&self, port: UplinkPort) -> Entry {
        match self.host {
            None => Entry::Port {
                mac: self.mac,
                port,
            },
            Some(to) if self.mac == MacAddr::ZERO => Entry::Flood { to },
            Some(to) => Entry::Host {
                underlay: Underlay::of(to.ip()),
                mac: self.mac,
                to,
            },
        }
    }
}

/// Dumps the bridge FDB entries of one port and, for a VXLAN device, the device's own FDB.
fn table(name: &str, index: u32, vxlan_port: u16) -> Result<Vec<Row>, Error> {
    let mut filter = NeighbourMessage::default();
    filter.header.family = AddressFamily::Bridge;
    filter.header.ifindex = index;
    // Older kernels filter an FDB dump by port only if the request parses as the legacy
    // `ifinfomsg`. Pad the request with an empty attribute to make it do so. The ifindex has the
    // same offset in both formats.
    filter
        .attributes
        .push(NeighbourAttribute::Other(DefaultNla::new(0, Vec::new())));
    let of_port = |reply| match reply {
        RouteNetlinkMessage::NewNeighbour(message) if message.header.ifindex == index => {
            row(&message, vxlan_port)
        }
        _ => None,
    };
    batch::dump(&RouteNetlinkMessage::GetNeighbour(filter), of_port)
        .map_err(|error| Error::kernel(format!("FDB entries of {name}"), "list", &error))
}

/// Parses one FDB entry. Returns `None` for local addresses of the host, and for kinds that Weft
/// never writes: entries with their own VNI, output interface or VLAN.
fn row(message: &NeighbourMessage, vxlan_port: u16) -> Option<Row> {
    let mut mac = None;
    let mut address = None;
    // The kernel omits the UDP port if it is that of the device.
    let mut port = vxlan_port;
    for attribute in &message.attributes {
        match attribute {
            NeighbourAttribute::LinkLayerAddress(octets) => mac = MacAddr::from_slice(octets),
            NeighbourAttribute::Destination(found) => address = ip(found),
            NeighbourAttribute::Port(other) => port = *other,
            NeighbourAttribute::Vlan(_)
            | NeighbourAttribute::Vni(_)
            | NeighbourAttribute::IfIndex(_) => {
                return None;
            }
            _ => {}
        }
    }

    let of_device = message.header.flags.contains(NeighbourFlags::Own);
    let is = |state| message.header.state.contains(state);
    // "Permanent" means a local address in the bridge FDB, but a static entry in the VXLAN FDB.
    if !of_device && is(NeighbourState::Permanent) {
        return None;
    }
    let host = if of_device {
        Some(SocketAddr::new(address?, port))
    } else {
        None
    };
    Some(Row {
        mac: mac?,
        host,
        dynamic: !is(NeighbourState::Permanent) && !is(NeighbourState::NoArp),
    })
}

/// Parses `NDA_DST` by its length, because `netlink-packet-route` leaves it raw in `AF_BRIDGE`
/// messages.
pub(crate) fn ip(address: &NeighbourAddress) -> Option<IpAddr> {
    match address {
        NeighbourAddress::Inet(v4) => Some(IpAddr::V4(*v4)),
        NeighbourAddress::Inet6(v6) => Some(IpAddr::V6(*v6)),
        NeighbourAddress::Other(octets) => match octets[..] {
            [a, b, c, d] => Some(IpAddr::from([a, b, c, d])),
            _ => <[u8; 16]>::try_from(&octets[..]).ok().map(IpAddr::from),
        },
        _ => None,
    }
}

/// The neighbour entries of the bridge that `chosen` selects.
fn neighbours(
    bridge: &BridgeName,
    index: u32,
    chosen: fn(&NeighbourMessage) -> bool,
) -> Result<BTreeMap<IpAddr, MacAddr>, Error> {
    let mut filter = NeighbourMessage::default();
    filter.attributes.push(NeighbourAttribute::IfIndex(index));
    let entry = |reply| {
        let RouteNetlinkMessage::NewNeighbour(message) = reply else {
            return None;
        };
        if message.header.ifindex != index || !chosen(&message) {
            return None;
        }
        let mut address = None;
        let mut mac = None;
        for attribute in &message.attributes {
            match attribute {
                NeighbourAttribute::Destination(found) => address = ip(found),
                NeighbourAttribute::LinkLayerAddress(octets) => mac = MacAddr::from_slice(octets),
                _ => {}
            }
        }
        Some((address?, mac?))
    };
    let found = batch::dump(&RouteNetlinkMessage::GetNeighbour(filter), entry)
        .map_err(|error| Error::kernel(format!("neighbours of {bridge}"), "list", &error))?;
    Ok(found.into_iter().collect())
}
