//! Reads and writes Weft's routes and routing rules.

use netlink_packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE};
use netlink_packet_route::route::{RouteAttribute, RouteMessage, RouteProtocol};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use weft_routing::RouteKind;

use super::{LOCAL_TABLE, MAIN_TABLE, Owner, Route, Routing, RoutingRule, Target};
use crate::error::Error;
use crate::io::netlink::{Kernel, all, ask};
use crate::io::sys;
use crate::names::BridgeName;
use crate::tracked::{Step, Tracked};

/// The routes and routing rules of one owner.
pub(crate) struct RouteSet {
    bridge: BridgeName,
    owner: Owner,
    desired: Tracked<Routing>,
    /// Whether the owner's other objects stay, because it does not know all that it needs yet.
    pub(crate) keeps_obsolete: bool,
}

impl RouteSet {
    pub(crate) fn new(bridge: &BridgeName, owner: Owner) -> Self {
        Self {
            bridge: bridge.clone(),
            owner,
            desired: Tracked::from_iter([]),
            keeps_obsolete: false,
        }
    }

    /// Whether the last call has asked for these objects.
    pub(crate) fn desires(&self, objects: &Tracked<Routing>) -> bool {
        self.desired.iter().eq(objects.iter())
    }

    /// Gives the kernel these objects, and removes the owner's others. Returns the first error.
    pub(crate) async fn converge(
        &mut self,
        kernel: &Kernel,
        desired: impl IntoIterator<Item = Routing>,
    ) -> Result<(), Error> {
        self.desired = desired.into_iter().collect();
        let bridge = self.bridge_index(kernel);
        let observed = self.observe(kernel, bridge).await?;
        // A next hop that the kernel refuses must not keep the blackholes and the rules out. But a
        // later rule may rely on an earlier one, and an obsolete object on its replacement.
        let mut routes = Ok(());
        for step in self.desired.difference(observed) {
            match step {
                Step::Add(Routing::Route(route)) | Step::Replace(Routing::Route(route)) => {
                    match add_route(kernel, route, bridge, NLM_F_REPLACE).await {
                        Err(timeout @ Error::Timeout { .. }) => return Err(timeout),
                        result => routes = routes.and(result),
                    }
                }
                Step::Add(Routing::Rule(rule) | Routing::Misplaced(rule)) => {
                    add_rule(kernel, &rule).await?;
                }
                // The kernel adds a rule behind its equals, and removes the first of them.
                Step::Replace(Routing::Rule(rule) | Routing::Misplaced(rule)) => {
                    add_rule(kernel, &rule).await?;
                    remove(kernel, &Routing::Rule(rule)).await?;
                }
                Step::Remove(object) if routes.is_ok() && !self.keeps_obsolete => {
                    remove(kernel, &object).await?
                }
                Step::Remove(_) => {}
            }
        }
        routes
    }

    /// Adds those of these routes that are missing, without a dump, and removes nothing.
    pub(crate) async fn add_routes(
        &mut self,
        kernel: &Kernel,
        desired: Tracked<Routing>,
    ) -> Result<(), Error> {
        self.desired = desired;
        let bridge = self.bridge_index(kernel);
        let mut first = Ok(());
        for object in self.desired.iter() {
            if let Routing::Route(route) = object {
                match add_route(kernel, *route, bridge, NLM_F_EXCL).await {
                    Err(error) if error.is(&[libc::EEXIST]) => {}
                    result => first = first.and(result),
                }
            }
        }
        first
    }

    /// Describes how the kernel differs from what the last call has asked for.
    pub(crate) async fn plan(&self, kernel: &Kernel) -> Result<Vec<String>, Error> {
        let observed = self.observe(kernel, self.bridge_index(kernel)).await?;
        Ok(self.desired.plan(observed))
    }

    /// Returns the ifindex of the bridge. Only the routes that lead there need it.
    pub(crate) fn bridge_index(&self, kernel: &Kernel) -> Option<u32> {
        sys::index(kernel.socket().ok()?, self.bridge.as_str()).ok()
    }

    /// Reads the owner's objects, and any foreign route that has taken the place of one.
    async fn observe(&self, kernel: &Kernel, bridge: Option<u32>) -> Result<Vec<Routing>, Error> {
        let mut found = self.owner.rules(&rules(kernel).await?, &self.desired);
        let tables = self.owner.tables(found.iter().chain(self.desired.iter()));
        if tables.is_empty() {
            return Ok(found);
        }
        let strict = Kernel::strict()?;
        for table in tables {
            for message in dump_table(&strict, table).await? {
                let Some(route) = read_route(&message, table, bridge) else {
                    continue;
                };
                let is_own = message.header.protocol == RouteProtocol::Kernel;
                let object = Routing::Route(route);
                if (is_own && self.owner.has(&route)) || self.desired.has_key_of(&object) {
                    found.push(object);
                }
            }
        }
        Ok(found)
    }
}

/// Returns the routing rules of both IP versions. A kernel without policy routing has none.
pub(crate) async fn rules(kernel: &Kernel) -> Result<Vec<RoutingRule>, Error> {
    let mut rules = Vec::new();
    for family in [AddressFamily::Inet, AddressFamily::Inet6] {
        let dump = || kernel.handle.rule().dump().match_family(family).execute();
        match all("routing rules", "list", dump).await {
            Err(error) if error.is(&[libc::EOPNOTSUPP, libc::EAFNOSUPPORT]) => {}
            found => {
                // For a family that it lacks, the kernel dumps the rules of all others.
                let of_family = found?.into_iter().filter(|one| one.header.family == family);
                rules.extend(of_family.map(|message| RoutingRule::decode(&message)));
            }
        }
    }
    Ok(rules)
}

/// Returns the routes of a table. Of the main one, which may have a million, the kernel sends only
/// those with the protocol `kernel`.
async fn dump_table(strict: &Kernel, table: u32) -> Result<Vec<RouteMessage>, Error> {
    let mut request = strict.handle.route().dump();
    let filter = request.message_mut();
    *filter = RouteMessage::default();
    filter.attributes.push(RouteAttribute::Table(table));
    if table == MAIN_TABLE {
        filter.header.protocol = RouteProtocol::Kernel;
    }
    match all("routes", "list", || request.clone().execute()).await {
        // A table exists only once it has had a route.
        Err(error) if error.is(&[libc::ENOENT]) => Ok(Vec::new()),
        found => found,
    }
}

async fn add_route(
    kernel: &Kernel,
    route: Route,
    bridge: Option<u32>,
    flags: u16,
) -> Result<(), Error> {
    let mut added = to_kernel(route);
    if added.kind == RouteKind::Unicast {
        let missing = std::io::Error::from_raw_os_error(libc::ENODEV);
        let index = bridge.ok_or_else(|| Error::kernel(route.to_string(), "add", &missing))?;
        added.ifindex = Some(index);
    }
    let request = RouteNetlinkMessage::NewRoute(added.encode());
    let request = kernel.send(request, flags | NLM_F_CREATE | NLM_F_ACK);
    ask(&route.to_string(), "add", request).await.map(drop)
}

async fn add_rule(kernel: &Kernel, rule: &RoutingRule) -> Result<(), Error> {
    let request = RouteNetlinkMessage::NewRule(rule.encode());
    let request = kernel.send(request, NLM_F_CREATE | NLM_F_ACK);
    ask(&rule.to_string(), "add", request).await.map(drop)
}

async fn remove(kernel: &Kernel, object: &Routing) -> Result<(), Error> {
    let request = match object {
        Routing::Route(route) => RouteNetlinkMessage::DelRoute(to_kernel(*route).encode_key()),
        Routing::Rule(rule) | Routing::Misplaced(rule) => {
            RouteNetlinkMessage::DelRule(rule.encode())
        }
    };
    match ask(
        &object.to_string(),
        "remove",
        kernel.send(request, NLM_F_ACK),
    )
    .await
    {
        // It has gone meanwhile, perhaps with the bridge.
        Err(error) if error.is(&[libc::ESRCH, libc::ENOENT]) => Ok(()),
        result => result.map(drop),
    }
}

/// Returns a route as the kernel has it, but without the ifindex of the bridge.
fn to_kernel(route: Route) -> weft_routing::Route {
    let (kind, gateway, source) = match route.target {
        Target::Via(next_hop) => (RouteKind::Unicast, Some(next_hop), None),
        Target::Bridge(source) => (RouteKind::Unicast, None, source),
        Target::Throw => (RouteKind::Throw, None, None),
        Target::BlackHole => (RouteKind::BlackHole, None, None),
        Target::Unreachable | Target::Other => (RouteKind::Unreachable, None, None),
    };
    weft_routing::Route {
        table: route.table,
        destination: route.destination,
        metric: route.metric,
        kind,
        gateway,
        source,
        ..weft_routing::Route::default()
    }
}

/// Reads a route, if it is one of this table.
fn read_route(message: &RouteMessage, table: u32, bridge: Option<u32>) -> Option<Route> {
    let route = weft_routing::Route::decode(message)?;
    let target = match route.kind {
        RouteKind::Throw => Target::Throw,
        RouteKind::BlackHole => Target::BlackHole,
        RouteKind::Unreachable => Target::Unreachable,
        RouteKind::Unicast if bridge.is_some() && route.ifindex == bridge => route
            .gateway
            .map_or(Target::Bridge(route.source), Target::Via),
        RouteKind::Unicast | RouteKind::Other => Target::Other,
    };
    (route.table == table && table != LOCAL_TABLE).then_some(Route {
        table,
        destination: route.destination,
        metric: route.metric,
        target,
    })
}
