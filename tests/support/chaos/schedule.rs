//! The faults of a seed, and when each begins and ends.

use std::fmt;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};

use super::cluster::{FIRST_MEMBERS, MACHINES, Setup};

/// The time between two faults, and how long a path or a router stays down, in milliseconds. No
/// client gives up on a frozen router, so a request cannot take effect after a later one.
const PAUSE: std::ops::Range<u64> = 300..1_500;
const PATH_DOWN: std::ops::Range<u64> = 2_000..9_000;
const ROUTER_DOWN: std::ops::Range<u64> = 100..4_500;
/// When a start is aborted, in percent of the time up to the first answer. Some routers have just
/// begun to run.
const ABORTED_AT: std::ops::Range<u32> = 10..120;
/// The most identities that one run loses, so that the living remain a majority.
const MOST_LOST: usize = 3;

/// What happens to the state directory of a router that is down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Disk {
    /// It stays as it is, and a backup is made if there is none.
    Intact,
    /// Only the identity is left.
    Damaged,
    Wiped,
    /// The backup replaces it.
    Restored,
}

/// What is wrong with the config of a router.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mistake {
    ClusterId,
    NoSecret,
    MissingSecretFile,
}

/// One step of a schedule. The numbers are those of machines.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Packets from the first machine of each pair to the second are dropped.
    Drop(Vec<(usize, usize)>),
    /// The link between the sites loses this many packets of a thousand.
    Lose(u32),
    Heal,
    RestartNat,
    RenumberNat,
    Freeze(usize),
    Thaw(usize),
    /// SIGKILL. A reboot also ends the containers and removes all kernel objects.
    Kill {
        machine: usize,
        reboots: bool,
        disk: Disk,
    },
    Launch(usize),
    /// A launch, and SIGKILL after this percentage of the time that a start takes.
    AbortStart {
        machine: usize,
        percent: u32,
    },
    /// Launches that the router must refuse.
    Misconfigure(usize, Mistake),
    /// A reboot while the machine is cut off from all others, which it stays until the next `Heal`.
    BootAlone(usize),
    /// The machine is gone for good.
    Die(usize),
    /// `weft peer remove` on this machine, for each peer that is gone for good.
    Remove(usize),
    /// `weft reset`, and a launch as a new peer.
    Reset(usize),
}

#[derive(Clone, Copy, Debug)]
enum Kind {
    Partition,
    /// A partition whose sides both reach one machine.
    Bridge,
    OneWay,
    Loss,
    Nat,
    Freeze,
    Kill(Disk),
    Reboot(Disk),
    /// A kill, and further kills during the next starts.
    AbortStarts(Disk),
    Misconfigure,
    BootAlone,
    Add,
    Die,
    Remove,
    Reset,
}

/// The faults that must never cause a duplicate address.
const HARMLESS: &[Kind] = &[
    Kind::Partition,
    Kind::Partition,
    Kind::Bridge,
    Kind::OneWay,
    Kind::Loss,
    Kind::Nat,
    Kind::Freeze,
    Kind::Kill(Disk::Intact),
    Kind::Kill(Disk::Intact),
    Kind::Reboot(Disk::Intact),
    Kind::AbortStarts(Disk::Intact),
    Kind::Misconfigure,
    Kind::BootAlone,
    Kind::Add,
    Kind::Die,
    Kind::Remove,
    Kind::Reset,
];
const STATE_LOSS: &[Kind] = &[
    Kind::Partition,
    Kind::Kill(Disk::Damaged),
    Kind::Kill(Disk::Wiped),
    Kind::Kill(Disk::Restored),
    Kind::Reboot(Disk::Restored),
    Kind::AbortStarts(Disk::Damaged),
];

/// The steps of a run, ordered by time.
#[derive(Debug)]
pub(super) struct Schedule {
    pub(super) steps: Vec<(Duration, Step)>,
}

impl Schedule {
    /// Deals the faults from shuffled decks, so that a short run meets most kinds. State is lost
    /// only in the second half, and only if bit 2 of the seed is clear, because any duplicate
    /// before that is a violation.
    pub(super) fn draw(seed: u64, setup: Setup, length: Duration) -> Self {
        let mut dealer = Dealer {
            setup,
            rng: StdRng::seed_from_u64(seed),
            now: Duration::ZERO,
            steps: Vec::new(),
            machines: (0..MACHINES)
                .map(|machine| (machine < FIRST_MEMBERS).then_some(Duration::ZERO))
                .collect(),
            network: Duration::ZERO,
            thawed: Duration::ZERO,
            added: FIRST_MEMBERS,
            lost: 0,
        };
        let (mut harmless, mut state_loss) = (Vec::new(), Vec::new());
        while dealer.now < length {
            let loses_state = seed & 4 == 0 && dealer.now > length / 2 && dealer.rng.random();
            let (deck, kinds) = if loses_state {
                (&mut state_loss, STATE_LOSS)
            } else {
                (&mut harmless, HARMLESS)
            };
            if deck.is_empty() {
                deck.extend(kinds);
                deck.shuffle(&mut dealer.rng);
            }
            if deck.pop().and_then(|kind| dealer.add_fault(kind)).is_some() {
                dealer.now = dealer.after(PAUSE);
            } else {
                dealer.now += Duration::from_millis(PAUSE.start);
            }
        }
        let mut steps = dealer.steps;
        steps.sort_by_key(|(at, _)| *at);
        steps.iter_mut().for_each(|(at, _)| *at = length.min(*at));
        Self { steps }
    }

    /// Counts the faults that outlast the schedule.
    pub(super) fn summary(&self) -> String {
        let count = |is_meant: fn(&Step) -> bool| {
            self.steps.iter().filter(|(_, step)| is_meant(step)).count()
        };
        let dead = count(|step| matches!(step, Step::Die(_)));
        let lost = count(|step| matches!(step, Step::Kill { disk, .. } if *disk != Disk::Intact));
        format!(
            "{} faults ({dead} dead hosts, {lost} losses of state)",
            self.faults()
        )
    }

    pub(super) fn faults(&self) -> usize {
        self.steps
            .iter()
            .filter(|(_, step)| !matches!(step, Step::Heal | Step::Thaw(_) | Step::Launch(_)))
            .count()
    }
}

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.steps
            .iter()
            .try_for_each(|(at, step)| writeln!(f, "{:7.3} {step:?}", at.as_secs_f64()))
    }
}

/// Turns kinds of fault into steps. A machine, and the network, have one fault at a time.
struct Dealer {
    setup: Setup,
    rng: StdRng,
    now: Duration,
    steps: Vec<(Duration, Step)>,
    /// When the last fault of each machine ends; `None` unless it is a member.
    machines: Vec<Option<Duration>>,
    /// When the last fault of the network ends.
    network: Duration,
    /// When the last frozen router runs again.
    thawed: Duration,
    /// The next spare machine.
    added: usize,
    lost: usize,
}

impl Dealer {
    fn after(&mut self, milliseconds: std::ops::Range<u64>) -> Duration {
        self.now + Duration::from_millis(self.rng.random_range(milliseconds))
    }

    /// Adds the steps of one fault; `None` if it is impossible at this time.
    fn add_fault(&mut self, kind: Kind) -> Option<()> {
        let mut members: Vec<usize> = (0..MACHINES)
            .filter(|machine| self.machines[*machine].is_some())
            .collect();
        members.shuffle(&mut self.rng);
        let machine = *members
            .iter()
            .find(|machine| self.machines[**machine] <= Some(self.now))?;
        let may_lose = self.lost < MOST_LOST && members.len() >= FIRST_MEMBERS;
        let step = match kind {
            Kind::Partition | Kind::Bridge => {
                let (side, rest) = members.split_at(self.rng.random_range(1..=members.len() / 2));
                let bridge = rest.first().filter(|_| matches!(kind, Kind::Bridge));
                let others =
                    (0..MACHINES).filter(|other| !side.contains(other) && Some(other) != bridge);
                let pairs = others.flat_map(|other| {
                    side.iter()
                        .flat_map(move |one| [(*one, other), (other, *one)])
                });
                return self.disturb_network(Step::Drop(pairs.collect()));
            }
            Kind::OneWay => {
                let pairs = members
                    .iter()
                    .flat_map(|from| members.iter().map(move |to| (*from, *to)));
                let pairs = pairs
                    .filter(|(from, to)| from != to && self.rng.random_ratio(1, 3))
                    .collect();
                return self.disturb_network(Step::Drop(pairs));
            }
            Kind::Loss if self.setup.has_sites => {
                let lost = self.rng.random_range(20..400);
                return self.disturb_network(Step::Lose(lost));
            }
            Kind::Nat if self.setup.has_sites => [Step::RestartNat, Step::RenumberNat]
                .choose(&mut self.rng)?
                .clone(),
            Kind::Freeze => self.freeze(machine),
            Kind::AbortStarts(disk) => self.abort_starts(machine, disk),
            Kind::Misconfigure => self.misconfigure(machine)?,
            Kind::BootAlone => self.boot_alone(machine),
            Kind::Kill(disk) | Kind::Reboot(disk) if disk != Disk::Wiped || may_lose => {
                self.lost += usize::from(disk == Disk::Wiped);
                let kill = Step::Kill {
                    machine,
                    reboots: matches!(kind, Kind::Reboot(_)),
                    disk,
                };
                self.interrupt(machine, kill, Step::Launch(machine))
            }
            Kind::Add if self.added < MACHINES => {
                self.machines[self.added] = Some(self.now);
                self.added += 1;
                Step::Launch(self.added - 1)
            }
            Kind::Die if may_lose && !self.setup.is_gateway(machine) => {
                (self.machines[machine], self.lost) = (None, self.lost + 1);
                Step::Die(machine)
            }
            Kind::Remove if self.lost > 0 => Step::Remove(machine),
            Kind::Reset if self.network <= self.now => Step::Reset(machine),
            Kind::Loss
            | Kind::Nat
            | Kind::Kill(_)
            | Kind::Reboot(_)
            | Kind::Add
            | Kind::Die
            | Kind::Remove
            | Kind::Reset => {
                return None;
            }
        };
        self.steps.push((self.now, step));
        Some(())
    }

    /// Schedules a fault of the network, which begins when the previous one has ended.
    fn disturb_network(&mut self, step: Step) -> Option<()> {
        let wait = self.network.saturating_sub(self.now);
        (wait.as_millis() < u128::from(PATH_DOWN.start)).then(|| {
            self.network = self.after(PATH_DOWN) + wait;
            self.steps
                .extend([(self.now + wait, step), (self.network, Step::Heal)]);
        })
    }

    fn freeze(&mut self, machine: usize) -> Step {
        let step = self.interrupt(machine, Step::Freeze(machine), Step::Thaw(machine));
        self.thawed = self.thawed.max(self.machines[machine].unwrap_or_default());
        step
    }

    /// Waits until no router is frozen, because a step that takes long would keep it so.
    fn wait_for_thaw(&mut self) {
        self.now = self.now.max(self.thawed);
    }

    /// Schedules a kill and one to three aborted starts, and returns the launch that follows them.
    fn abort_starts(&mut self, machine: usize, disk: Disk) -> Step {
        self.wait_for_thaw();
        self.steps.push((
            self.now,
            Step::Kill {
                machine,
                reboots: false,
                disk,
            },
        ));
        for _ in 0..self.rng.random_range(1..=3) {
            self.steps.push((
                self.now,
                Step::AbortStart {
                    machine,
                    percent: self.rng.random_range(ABORTED_AT),
                },
            ));
        }
        Step::Launch(machine)
    }

    /// Schedules a kill and launches with a wrong config, and returns the launch with the right
    /// one.
    fn misconfigure(&mut self, machine: usize) -> Option<Step> {
        let mistakes = [
            Mistake::ClusterId,
            Mistake::NoSecret,
            Mistake::MissingSecretFile,
        ];
        let mistake = *mistakes.choose(&mut self.rng)?;
        self.wait_for_thaw();
        self.steps.push((
            self.now,
            Step::Kill {
                machine,
                reboots: false,
                disk: Disk::Intact,
            },
        ));
        self.steps
            .push((self.now, Step::Misconfigure(machine, mistake)));
        Some(Step::Launch(machine))
    }

    /// Returns a boot without peers. It begins when the machine can get addresses from all others.
    fn boot_alone(&mut self, machine: usize) -> Step {
        self.now = self
            .machines
            .iter()
            .flatten()
            .copied()
            .fold(self.now.max(self.network), Duration::max);
        self.network = self.after(PATH_DOWN);
        self.steps.push((self.network, Step::Heal));
        Step::BootAlone(machine)
    }

    /// Schedules the end of a machine's fault, and returns its beginning.
    fn interrupt(&mut self, machine: usize, begin: Step, end: Step) -> Step {
        let until = self.after(ROUTER_DOWN);
        self.machines[machine] = Some(until);
        self.steps.push((until, end));
        begin
    }
}
