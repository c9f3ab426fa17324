//! Computes the minimal changes from the actual to the desired state, in an order that is safe to
//! interrupt.
//!
//! Planning is a pure function, so a plan can be printed before it is applied, and tested without a
//! kernel. The bridge comes before its ports, and an interface is brought up only after it is fully
//! configured. FDB entries come last, because the kernel accepts dynamic entries only on ports that
//! are up. A plan never touches foreign interfaces.

use std::collections::{BTreeMap, BTreeSet};

use super::actual::Actual;
use super::change::Change;
use super::desired::Desired;
use super::fdb::{Entry, EntryChanges};
use super::{Flag, Kind, Link, Owner};
use crate::error::Error;
use crate::names::Role;
use crate::uplink::{Underlay, UplinkPort};

/// Changes to the kernel, in the order in which they are applied.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Plan {
    /// The changes to interfaces.
    pub links: Vec<Change>,
    /// The changes to FDB and neighbour entries.
    pub entries: EntryChanges,
}

impl Plan {
    /// Describes each change in one line.
    pub fn lines(&self) -> Vec<String> {
        let mut lines: Vec<String> = self.links.iter().map(ToString::to_string).collect();
        lines.extend(self.entries.writes.iter().map(ToString::to_string));
        for entry in &self.entries.removals {
            lines.push(format!("remove: {entry}"));
        }
        lines
    }
}

/// Returns the changes from `actual` to `desired`. The plan is empty if the kernel is in the
/// desired state.
///
/// - Missing container links are not created, because only an attach request has access to the
///   container's namespace.
/// - A VXLAN device is skipped if a foreign interface has its name: see [`obstacles`].
/// - A MAC address learned on a local port stays there even if a peer announces it. Either the
///   container has just moved to this host, or the peer is about to withdraw the announcement.
///
/// # Errors
/// Returns [`Error::Conflict`] if a foreign interface has the name of the bridge or of an end of
/// the sleeve pair.
pub fn plan(desired: &Desired, actual: &Actual) -> Result<Plan, Error> {
    let (links, after) = link_changes(desired, actual.clone())?;
    Ok(Plan {
        links,
        entries: entry_changes(desired, &after),
    })
}

/// Returns the changes to interfaces of a [`plan`], and the state after them.
pub(crate) fn link_changes(
    desired: &Desired,
    actual: Actual,
) -> Result<(Vec<Change>, Actual), Error> {
    let bridge = &desired.bridge;
    // Only a conflict over these names is fatal. Without a VXLAN device, sleeve still works.
    let required = [bridge.to_string(), bridge.sleeve_port(), bridge.capture()];
    for (name, link) in desired.links() {
        if required.contains(&name) {
            check(&name, &link, &actual)?;
        }
    }

    let mut planner = Planner {
        model: actual,
        changes: Vec::new(),
    };
    planner.clear_sleeve(desired);
    planner.clear_vxlan(desired);
    planner.clear_unfinished(desired);
    for (name, wanted) in desired.links() {
        if !planner.model.links.contains_key(&name) {
            planner.create(desired, &name, &wanted);
        }
        // A foreign interface with the name of a VXLAN device or a host veth is left alone.
        if check(&name, &wanted, &planner.model).is_ok() {
            planner.refine(&name, &wanted);
        }
    }
    Ok((planner.changes, planner.model))
}

/// Returns the FDB and neighbour entries to write and to remove, skipping those whose interface
/// does not exist.
pub(crate) fn entry_changes(desired: &Desired, actual: &Actual) -> EntryChanges {
    let bridge = &desired.bridge;
    let ours = |name: String| {
        actual
            .links
            .get(&name)
            .is_some_and(|link| link.owner.is_of(bridge) && link.bridge.is_some())
    };
    let existing: Vec<UplinkPort> = UplinkPort::ALL
        .into_iter()
        .filter(|port| ours(bridge.uplink(*port)))
        .collect();
    let mut wanted = desired.fdb();
    wanted.retain(|entry| {
        let moved_here =
            matches!(entry, Entry::Port { mac, .. } if actual.learned.contains_key(mac));
        !moved_here && entry.port().is_none_or(|port| existing.contains(&port))
    });
    actual.fdb.changes_to(&wanted)
}

/// Returns a conflict for each VXLAN device whose name is taken by a foreign interface, by
/// underlay.
pub fn obstacles(desired: &Desired, actual: &Actual) -> BTreeMap<Underlay, Error> {
    let obstacle = |(name, wanted): (String, Link)| {
        let underlay = desired.bridge.underlay_of(&name)?;
        let conflict = check(&name, &wanted, actual).err()?;
        Some((underlay, conflict))
    };
    desired.links().into_iter().filter_map(obstacle).collect()
}

/// Returns the changes that bring one existing interface to its desired state. Used for the host
/// veth when a container is attached.
pub(crate) fn refine(name: &str, wanted: &Link, actual: &Actual) -> Result<Vec<Change>, Error> {
    check(name, wanted, actual)?;
    let mut planner = Planner {
        model: actual.clone(),
        changes: Vec::new(),
    };
    planner.refine(name, wanted);
    Ok(planner.changes)
}

/// Checks that the name is free, or belongs to one of our interfaces of the desired type.
/// An unmarked one counts as ours: Weft created it, and `refine` adds the missing alias.
pub(crate) fn check(name: &str, wanted: &Link, actual: &Actual) -> Result<(), Error> {
    let Some(found) = actual.links.get(name) else {
        return Ok(());
    };
    let same_kind = matches!(
        (&found.kind, &wanted.kind),
        (Kind::Bridge, Kind::Bridge)
            | (Kind::Veth { .. }, Kind::Veth { .. })
            | (Kind::Vxlan(_), Kind::Vxlan(_))
    );
    if same_kind && (found.owner == Owner::Unmarked || found.owner == wanted.owner) {
        return Ok(());
    }
    let found = match &found.owner {
        Owner::Ours(mark) => format!("{} with the alias {mark}", found.kind),
        Owner::Foreign | Owner::Unmarked => found.kind.to_string(),
    };
    Err(Error::Conflict {
        object: format!("interface {name}"),
        found,
    })
}

/// The plan so far, and the simulated kernel state after it.
struct Planner {
    model: Actual,
    changes: Vec<Change>,
}

impl Planner {
    fn push(&mut self, change: Change) {
        self.model.after(&change);
        self.changes.push(change);
    }

    /// Creates a missing interface, unless it is a host veth.
    fn create(&mut self, desired: &Desired, name: &str, wanted: &Link) {
        let link = name.to_owned();
        match &wanted.kind {
            Kind::Bridge => self.push(Change::CreateBridge {
                link,
                mac: desired.mac,
            }),
            Kind::Veth { peer: Some(peer) } => self.push(Change::CreatePair {
                link,
                peer: peer.clone(),
            }),
            Kind::Vxlan(settings) => {
                if let Some(underlay) = desired.bridge.underlay_of(name)
                    && let Some(mac) = wanted.mac
                {
                    self.push(Change::CreateVxlan {
                        link,
                        underlay,
                        settings: *settings,
                        mac,
                    });
                }
            }
            Kind::Veth { peer: None } | Kind::Other(_) => {}
        }
    }

    /// Deletes the sleeve veth pair if it is no longer desired, or if either end was renamed or
    /// moved to another namespace.
    fn clear_sleeve(&mut self, desired: &Desired) {
        let port = desired.bridge.sleeve_port();
        let capture = desired.bridge.capture();
        for (end, other) in [(&port, &capture), (&capture, &port)] {
            let Some(link) = self.model.links.get(end) else {
                continue;
            };
            let whole = matches!(&link.kind, Kind::Veth { peer: Some(peer) } if peer == other);
            let ours = matches!(link.kind, Kind::Veth { .. }) && link.owner.is_of(&desired.bridge);
            if ours && !(whole && desired.sleeve.is_some()) {
                self.push(Change::Delete { link: end.clone() });
            }
        }
    }

    /// Deletes a VXLAN device that is not desired, or that must be recreated to change an immutable
    /// setting.
    fn clear_vxlan(&mut self, desired: &Desired) {
        let wanted: BTreeMap<String, Link> = desired.links().into_iter().collect();
        for link in Underlay::ALL.map(|underlay| desired.bridge.vxlan(underlay)) {
            let Some(found) = self.model.links.get(&link) else {
                continue;
            };
            let Kind::Vxlan(existing) = &found.kind else {
                continue;
            };
            let kind = wanted.get(&link).map(|wanted| &wanted.kind);
            let keep = matches!(kind, Some(Kind::Vxlan(settings)) if existing.can_become(settings));
            if found.owner.is_of(&desired.bridge) && !keep {
                self.push(Change::Delete { link });
            }
        }
    }

    /// Deletes container links on our bridge that never got an alias (see `names.rs`) because the
    /// router crashed. Without the alias, their container cannot be identified.
    fn clear_unfinished(&mut self, desired: &Desired) {
        let wanted: BTreeSet<String> = desired.links().into_iter().map(|(name, _)| name).collect();
        let unfinished = |name: &String, link: &Link| {
            let joined = link.bridge.as_deref() == Some(desired.bridge.as_str());
            let is_veth = matches!(link.kind, Kind::Veth { .. });
            joined && is_veth && link.owner == Owner::Unmarked && !wanted.contains(name)
        };
        let links = self
            .model
            .links
            .iter()
            .filter(|(name, link)| unfinished(name, link));
        for link in links.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
            self.push(Change::Delete { link });
        }
    }

    /// Brings every property of an existing interface to its desired value.
    fn refine(&mut self, name: &str, wanted: &Link) {
        let Some(found) = self.model.links.get(name).cloned() else {
            return;
        };
        let link = name.to_owned();
        if let Owner::Ours(mark) = &wanted.owner
            && found.owner != wanted.owner
        {
            self.push(Change::Mark {
                link: link.clone(),
                mark: mark.clone(),
            });
        }
        if let Some(to) = wanted.mac
            && found.mac != wanted.mac
        {
            self.push(Change::SetMac {
                link: link.clone(),
                from: found.mac,
                to,
            });
        }
        if found.mtu != wanted.mtu {
            self.push(Change::SetMtu {
                link: link.clone(),
                from: found.mtu,
                to: wanted.mtu,
            });
        }
        self.update_vxlan(name, wanted, &found.kind);

        // Joining a bridge resets the port flags, so they come after it. `Up` comes last of all.
        self.set_flags(name, wanted, |flag| !flag.is_of_port() && flag != Flag::Up);
        if let Some(bridge) = &wanted.bridge
            && found.bridge != wanted.bridge
        {
            self.push(Change::Join {
                link: link.clone(),
                bridge: bridge.clone(),
                from: found.bridge.clone(),
            });
        }
        self.set_flags(name, wanted, Flag::is_of_port);
        for address in found.addresses.difference(&wanted.addresses) {
            self.push(Change::RemoveAddress {
                link: link.clone(),
                address: *address,
            });
        }
        for address in wanted.addresses.difference(&found.addresses) {
            self.push(Change::AddAddress {
                link: link.clone(),
                address: *address,
            });
        }
        self.set_flags(name, wanted, |flag| flag == Flag::Up);
    }

    /// Updates the mutable settings of a VXLAN device.
    fn update_vxlan(&mut self, name: &str, wanted: &Link, found: &Kind) {
        if let (Kind::Vxlan(from), Kind::Vxlan(to), Owner::Ours(mark)) =
            (found, &wanted.kind, &wanted.owner)
            && let Role::Vxlan(underlay) = mark.role
            && from != to
        {
            self.push(Change::UpdateVxlan {
                link: name.to_owned(),
                underlay,
                from: *from,
                to: *to,
            });
        }
    }

    /// Plans a change for each flag that is not known to have its desired value. `chosen` selects
    /// the flags to check.
    fn set_flags(&mut self, name: &str, wanted: &Link, chosen: impl Fn(Flag) -> bool) {
        for (flag, on) in wanted.flags.iter().filter(|(flag, _)| chosen(**flag)) {
            let now = self
                .model
                .links
                .get(name)
                .and_then(|link| link.flags.get(flag));
            if now != Some(on) {
                self.push(Change::Set {
                    link: name.to_owned(),
                    flag: *flag,
                    on: *on,
                });
            }
        }
    }
}

#[cfg(test)]
mod tests;
