//! A cache against a scripted API server, in virtual time. Each seed draws changes, stalls, 429,
//! 410, closed connections, restarts and a restore of etcd.

use std::collections::BTreeMap;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;

/// The times of the script are in seconds.
const FAULTS_END: u64 = 600;
/// How long after the last fault the cache must equal the server's objects.
const RECOVERY: u64 = 100;
/// How long a cache may be wrong and not stale: two silent watches, and the age that is allowed.
const LAG: u64 = 120;
const PAGE: usize = 3;

/// Objects by name, each with the time of its last change.
type Objects = BTreeMap<u8, u64>;

struct Connection {
    version: u64,
    ends: u64,
    is_dead: bool,
}

struct Server {
    rng: StdRng,
    now: u64,
    /// The share of requests that meet a fault.
    fault_rate: f64,
    /// The objects at each revision.
    history: BTreeMap<u64, Objects>,
    /// The oldest revision that a watch or a continue token may have.
    compacted: u64,
    down_until: u64,
    has_restored: bool,
    watch: Option<Connection>,
}

impl Server {
    fn new(seed: u64) -> Self {
        let objects: Objects = (0..20).map(|name| (name, 0)).collect();
        let mut rng = StdRng::seed_from_u64(seed);
        Self {
            fault_rate: rng.random_range(0.0..0.6),
            rng,
            now: 0,
            history: [(1, objects)].into(),
            compacted: 0,
            down_until: 0,
            has_restored: false,
            watch: None,
        }
    }

    fn latest(&self) -> (u64, Objects) {
        let (revision, objects) = self.history.last_key_value().unwrap();
        (*revision, objects.clone())
    }

    fn draws(&mut self, chance: f64) -> bool {
        self.now < FAULTS_END && self.rng.random_bool(chance)
    }

    /// Lets one second pass.
    fn tick(&mut self) {
        self.now += 1;
        if self.draws(0.03) {
            let (revision, mut objects) = self.latest();
            let name = self.rng.random_range(0..25);
            if objects.remove(&name).is_none() || self.rng.random() {
                objects.insert(name, self.now);
            }
            // Other kinds use revisions too, so a restored server is long behind.
            let step = if self.has_restored { 1 } else { 1000 };
            self.history.insert(revision + step, objects);
        }
        if self.draws(0.003) {
            self.compacted = self.latest().0;
        }
        if self.draws(0.005) {
            self.restart();
        }
        if !self.has_restored && self.draws(0.003) {
            self.has_restored = true;
            let backup = self.rng.random_range(1..=self.latest().0);
            self.history.retain(|revision, _| *revision <= backup);
            self.compacted = self.latest().0;
            self.restart();
        }
        let dies = self.draws(self.fault_rate / 30.0);
        if let Some(watch) = &mut self.watch {
            watch.is_dead |= dies;
        }
    }

    fn restart(&mut self) {
        self.down_until = self.now + self.rng.random_range(3..40);
        self.watch.take_if(|watch| !watch.is_dead);
    }

    /// Returns the fault that a request meets, if any.
    fn refuse(&mut self) -> Option<Outcome> {
        if self.now < self.down_until {
            return Some(Outcome::Failed);
        }
        if !self.draws(self.fault_rate) {
            return None;
        }
        Some(match self.rng.random_range(0..6) {
            0 => Outcome::Failed,
            1 => {
                (0..SILENCE_LIMIT.as_secs()).for_each(|_| self.tick());
                Outcome::Failed
            }
            _ => Outcome::Throttled(Some(Duration::from_secs(self.rng.random_range(1..9)))),
        })
    }

    fn list(&self, token: Option<&str>, listed: &mut Objects) -> Outcome {
        let (revision, skipped) = token.map_or((self.latest().0, 0), |token| {
            let (revision, skipped) = token.split_once('+').unwrap();
            (revision.parse().unwrap(), skipped.parse().unwrap())
        });
        if revision < self.compacted {
            return Outcome::Expired;
        }
        let Some(objects) = self.history.get(&revision) else {
            return Outcome::Failed;
        };
        listed.extend(objects.iter().skip(skipped).take(PAGE));
        let end = skipped + PAGE;
        Outcome::Page {
            version: revision.to_string(),
            next: (end < objects.len()).then(|| format!("{revision}+{end}")),
        }
    }

    /// Accepts any version, as the API server does.
    fn open(&mut self, version: &str) -> Outcome {
        self.watch = Some(Connection {
            version: version.parse().unwrap(),
            ends: self.now + u64::from(WATCH_SECONDS),
            is_dead: self.draws(self.fault_rate / 2.0),
        });
        Outcome::Accepted
    }

    /// Returns what the watch has now, and applies an event to the cache.
    fn read(&mut self, cache: &mut Objects) -> Option<Outcome> {
        let Some(watch) = &mut self.watch else {
            let is_graceful = self.rng.random();
            return Some(if is_graceful {
                Outcome::Ended
            } else {
                Outcome::Failed
            });
        };
        if watch.is_dead {
            return None;
        }
        if watch.version < self.compacted {
            return Some(Outcome::Expired);
        }
        let Some((revision, after)) = self.history.range(watch.version + 1..).next() else {
            return (watch.ends <= self.now).then_some(Outcome::Ended);
        };
        let (_, before) = self.history.range(..revision).next_back().unwrap();
        cache.retain(|name, _| after.contains_key(name) || !before.contains_key(name));
        let is_changed = |(name, time): &(&u8, &u64)| before.get(name) != Some(time);
        cache.extend(after.iter().filter(is_changed));
        watch.version = *revision;
        Some(Outcome::Event(revision.to_string()))
    }
}

/// Runs one seed. Returns whether the cache has found a restore.
fn run(seed: u64) -> bool {
    #[expect(clippy::disallowed_methods, reason = "virtual time starts somewhere")]
    let start = Instant::now();
    let at = |second: u64| start + Duration::from_secs(second);
    let mut server = Server::new(seed);
    let mut reflector = Reflector::new(start);
    let mut cache = Objects::new();
    let mut listed = Objects::new();
    let mut has_cache = false;
    let mut has_found_restore = false;
    // What the server's answers allow the client to do next.
    let mut may_list = true;
    let mut throttled: Option<(Step, Instant)> = None;
    let mut silent_since = 0;
    // When the cache was last right, or known to be stale.
    let mut honest_at = 0;

    while server.now < FAULTS_END + RECOVERY {
        let is_stale = reflector.renewed() + MAX_AGE < at(server.now);
        if !has_cache || is_stale || cache == server.latest().1 {
            honest_at = server.now;
        }
        assert!(
            server.now <= honest_at + LAG,
            "seed {seed}: wrong since {honest_at} s, and not stale"
        );

        let (step, due) = reflector.poll_step();
        if at(server.now) < due {
            server.tick();
            continue;
        }
        if let Some((refused, until)) = throttled.take() {
            assert!(until <= at(server.now), "seed {seed}: before Retry-After");
            let is_page = matches!(refused, Step::List(_));
            assert!(!is_page || step == refused, "seed {seed}: another page");
        }
        let outcome = match &step {
            Step::List(token) => {
                assert!(may_list, "seed {seed}: a needless list at {} s", server.now);
                if token.is_none() {
                    listed.clear();
                }
                let refusal = server.refuse();
                refusal.unwrap_or_else(|| server.list(token.as_deref(), &mut listed))
            }
            Step::Watch(version) => server.refuse().unwrap_or_else(|| server.open(version)),
            Step::Confirm => {
                let refusal = server.refuse();
                refusal.unwrap_or_else(|| Outcome::Version(server.latest().0.to_string()))
            }
            Step::Read(limit) => match server.read(&mut cache) {
                Some(outcome) => outcome,
                None if silent_since + limit.as_secs() <= server.now => Outcome::Silent,
                None => {
                    server.tick();
                    continue;
                }
            },
        };
        silent_since = server.now;

        if matches!(outcome, Outcome::Page { next: None, .. }) {
            cache.clone_from(&listed);
            has_cache = true;
            may_list = false;
        }
        if let Outcome::Throttled(Some(pause)) = outcome {
            throttled = Some((step, at(server.now) + pause));
        }
        may_list |= outcome == Outcome::Expired;
        if reflector.handle(outcome, at(server.now)) == History::Rewound {
            assert!(server.has_restored, "seed {seed}: there was no restore");
            may_list = true;
            has_found_restore = true;
        }
    }

    assert_eq!(cache, server.latest().1, "seed {seed}");
    assert!(
        at(server.now) <= reflector.renewed() + MAX_AGE,
        "seed {seed}: stale without a fault"
    );
    has_found_restore
}

#[test]
fn a_cache_equals_the_server_or_is_stale_and_lists_only_when_it_must() {
    let restores = (0..500).filter(|seed| run(*seed)).count();
    assert!(restores > 100, "only {restores} seeds needed a new list");
}
