//! Network cards that are part of the containers' Ethernet (`weft attach --card`).
//!
//! Two cards in the same LAN would make a loop, so only one of them is a port of a bridge. It is chosen like the holder of a floating
//! address: every bridge answers for [`PROBE_ADDRESS`], so a card that gets an answer knows that its LAN is attached already.
//! A card claims the LAN before it joins the bridge, so there is no loop when two cards get their link at the same moment either.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use weft_api::{ApiError, AttachedCard, CardState, DoctorLine};
use weft_fastpath::lan::frames::{Message, Sign};
use weft_fastpath::lan::{Cards, LanCard};
use weft_fastpath::{Listener, MacAddr, PROBE_ADDRESS};
use weft_gossip::Mesh;

use super::LanAccess;
use crate::floating::{Action, Company, Stance, Watch};
use crate::node::Output;
use crate::node::waiting::Failure;

const ADDRESS: IpAddr = IpAddr::V4(PROBE_ADDRESS);
/// How often a card that is a port looks for others. A loop lasts this long when two LANs are joined by a cable.
const CLAIM_INTERVAL: Duration = Duration::from_millis(200);
/// Cards wait for different times before they join, up to 255 of these.
const DELAY_UNIT: Duration = Duration::from_millis(2);

/// The attached cards of this host by their names.
#[derive(Debug, Default)]
pub(super) struct Attached {
    bridge: String,
    usable: BTreeMap<String, (LanCard, Watch)>,
    /// Those that are not, with the reason. They are only switched on if that is all that they lack.
    unusable: BTreeMap<String, Obstacle>,
}

/// Why a card cannot be a port of the bridge.
#[derive(Debug, thiserror::Error)]
enum Obstacle {
    #[error("this host has no network card of that name")]
    Missing,
    #[error("it belongs to {0}")]
    Taken(String),
    #[error("it has the address {0}, which would stop working")]
    Addressed(IpAddr),
    #[error("it has no link")]
    NoLink,
}

/// Finds a card that nothing else uses.
fn find<'a>(cards: &'a Cards, name: &str, bridge: &str) -> Result<&'a LanCard, Obstacle> {
    let card = cards.all.get(name).ok_or(Obstacle::Missing)?;
    // A card gets IPv6 addresses from any router in its LAN as soon as it is switched on.
    match (&card.master, card.addresses.iter().find(|net| net.addr().is_ipv4())) {
        (Some(master), _) if master != bridge => Err(Obstacle::Taken(master.clone())),
        (_, Some(net)) => Err(Obstacle::Addressed(net.addr())),
        _ => Ok(card),
    }
}

impl Attached {
    pub(super) fn new(bridge: String) -> Self {
        Self { bridge, ..Self::default() }
    }

    /// Has a watch for each of these cards that can be used.
    pub(super) fn follow(&mut self, names: &BTreeSet<String>, cards: Option<&Cards>, now: Instant) {
        let mut before = std::mem::take(&mut self.usable);
        self.unusable.clear();
        let Some(cards) = cards else { return };
        for name in names {
            match find(cards, name, &self.bridge)
                .and_then(|card| card.has_carrier.then_some(card).ok_or(Obstacle::NoLink))
            {
                Err(obstacle) => _ = self.unusable.insert(name.clone(), obstacle),
                Ok(card) => {
                    let known = before
                        .remove(name)
                        .filter(|(known, _)| (known.index, known.mac) == (card.index, card.mac));
                    let watch = known.map_or_else(|| begin(card, now), |(_, watch)| watch);
                    self.usable.insert(name.clone(), (card.clone(), watch));
                }
            }
        }
    }

    pub(super) fn listeners(&self) -> impl Iterator<Item = Listener> {
        self.usable.values().map(|(card, _)| Listener { card: card.index, address: ADDRESS })
    }

    /// Takes a sign that has arrived on the card with this index. Returns whether that changes anything.
    pub(super) fn handle_sign(&mut self, index: u32, sign: Sign, mesh: &Mesh, now: Instant) -> bool {
        let Some((card, watch)) = self.usable.values_mut().find(|(card, _)| card.index == index) else {
            return false;
        };
        // Other hosts in the LAN may run Weft, and answer for their own bridge on any card.
        let mut routers = mesh.records().chain([mesh.own_record()]);
        let is_ours =
            sign.term.is_some() || routers.any(|router| MacAddr::from_peer(router.name.as_u64()) == sign.mac);
        let was_port = watch.is_confirmed();
        if sign.address == ADDRESS && sign.mac != card.mac && is_ours {
            watch.handle_sign(sign.mac, sign.term, now);
        }
        watch.is_confirmed() != was_port
    }

    pub(super) fn due(&self) -> Option<Instant> {
        self.usable.values().filter_map(|(_, watch)| watch.due()).min()
    }

    /// Does what is due. Returns whether a card has to join or leave the bridge.
    pub(super) fn advance(&mut self, outputs: &mut VecDeque<Output>, now: Instant) -> bool {
        let mut is_changed = false;
        for (card, watch) in self.usable.values_mut() {
            let was_port = watch.is_confirmed();
            for action in watch.advance(now) {
                if let Action::Send(message @ (Message::Question(_) | Message::Claim(_))) = action {
                    let listener = Listener { card: card.index, address: ADDRESS };
                    outputs.push_back(Output::Frame(listener, message.frame(ADDRESS, card.mac, None)));
                }
            }
            is_changed |= watch.is_confirmed() != was_port;
        }
        is_changed
    }

    /// Returns the cards that the kernel task looks after, and whether each is a port of the bridge.
    pub(super) fn ports(&self) -> BTreeMap<String, bool> {
        let unlinked = self.unusable.iter().filter(|(_, obstacle)| matches!(obstacle, Obstacle::NoLink));
        let usable = self.usable.iter().map(|(name, (_, watch))| (name.clone(), watch.is_confirmed()));
        usable.chain(unlinked.map(|(name, _)| (name.clone(), false))).collect()
    }

    pub(super) fn status(&self, name: &str) -> AttachedCard {
        let state = match self.usable.get(name).map(|(card, watch)| (watch.stance(), card.master.is_some())) {
            Some((Stance::Holds(_), true)) => CardState::Active,
            Some((Stance::Hears(_), _)) => CardState::Standby,
            None if self.unusable.contains_key(name) => CardState::Down,
            Some(_) | None => CardState::Starting,
        };
        AttachedCard { name: name.to_owned(), state }
    }

    pub(super) fn doctor(&self) -> impl Iterator<Item = DoctorLine> {
        self.unusable.iter().map(|(name, obstacle)| {
            let text = format!("no frames pass the attached card {name}: {obstacle}");
            DoctorLine::error("lan", text, format!("repair that, or run `weft detach --card {name}`"))
        })
    }
}

fn begin(card: &LanCard, now: Instant) -> Watch {
    let delay =
        card.mac.octets().into_iter().fold(0_u8, |sum, byte| sum.wrapping_add(byte).wrapping_mul(157));
    let mut watch = Watch::new(card.mac, card.master.is_some(), CLAIM_INTERVAL, now);
    watch.set_company(Company::alone(DELAY_UNIT * delay.into()), true, now);
    watch
}

impl LanAccess {
    /// Succeeds if a card can be attached.
    pub(in crate::node) fn check_card(&mut self, name: &str, now: Instant) -> Result<(), Failure> {
        self.ask(None, now);
        let cards = self
            .cards
            .as_ref()
            .ok_or_else(|| Failure::NotYet("the network cards cannot be read".to_owned()))?;
        let Err(obstacle) = find(cards, name, &self.attached.bridge) else { return Ok(()) };
        let advice = match obstacle {
            Obstacle::Missing => "`ip link` lists them",
            Obstacle::Taken(_) | Obstacle::Addressed(_) | Obstacle::NoLink => {
                "use a card or a VLAN that this host does not need"
            }
        };
        Err(ApiError::failed(format!("{name} cannot be attached: {obstacle}; {advice}")).into())
    }
}
