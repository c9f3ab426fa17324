//! Three sites on an internet that breaks at random. `WEFT_SEED` chooses other faults.

use std::collections::BTreeMap;

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use weft_tests::host::first_address;
use weft_tests::traffic::{udp_send, unanswered_addresses};
use weft_tests::wan::{Edge, Impairment, Scope};

use super::*;

const MARKER: &[u8] = b"no fault may show these words to the internet";
/// All pairs of containers communicate again within this time after a fault ends.
const RECOVERY: Duration = Duration::from_secs(15);
/// The site behind NAT.
const OFFICE: u8 = 2;

/// Injects a fault, and returns its description.
fn disturb(wan: &Wan, hosts: &[Host], random: &mut StdRng) -> Result<String> {
    let site = random.random_range(0..3);
    let gateway = wan.public_address(&hosts[[0, 1, 3, 5][random.random_range(0..4)]]);
    let places = [
        Scope::Site(site),
        Scope::Between(site, (site + 1) % 3),
        Scope::Uplink(gateway),
        Scope::Towards(gateway),
    ];
    let place = places[random.random_range(0..places.len())];
    let trouble = match random.random_range(0..7) {
        0 | 1 => Impairment::cut(),
        2 => Impairment::losing(random.random_range(10..400)),
        3 => Impairment {
            jitter: Duration::from_millis(random.random_range(5..200)),
            ..Impairment::default()
        },
        4 => Impairment {
            mtu: Some(random.random_range(1000..1500)),
            ..Impairment::default()
        },
        5 => {
            return wan
                .restart_nat(OFFICE)
                .map(|()| "the NAT restarts".to_owned());
        }
        _ => {
            return wan
                .move_public_address(OFFICE)
                .map(|()| "the NAT is renumbered".to_owned());
        }
    };
    wan.disturb(place, trouble);
    Ok(format!("{place:?} {trouble:?}"))
}

/// Whether each container gets answers from all others, to a ping and to a datagram of full size.
fn all_talk(containers: &[Container]) -> Result<bool> {
    let addresses: Vec<Ipv4Addr> = containers.iter().map(Container::address).collect();
    let talks = |from: &Container| {
        let silent = unanswered_addresses(from.netns(), &addresses, SECOND)?;
        ensure!(
            silent.is_empty(),
            "{} does not reach {silent:?} of {addresses:?}",
            from.name()
        );
        for to in &addresses {
            ensure!(
                udp_round_trip(from.netns(), *to, &pattern(1400))?,
                "{} loses large packets to {to}",
                from.name()
            );
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        let threads: Vec<_> = containers
            .iter()
            .map(|from| scope.spawn(move || talks(from)))
            .collect();
        threads.into_iter().try_for_each(|thread| {
            thread
                .join()
                .map_err(|_| anyhow::anyhow!("a thread has panicked"))?
        })
    })?;
    Ok(true)
}

fn random_faults(fabric: &Fabric) -> Result<()> {
    let seed = std::env::var("WEFT_SEED")
        .ok()
        .and_then(|seed| seed.parse().ok())
        .unwrap_or(1);
    let mut random = StdRng::seed_from_u64(seed);
    let (mut hosts, wan) = build(fabric, &[("east", 3), ("cloud", 2), ("office", 2)])?;
    wan.set_edge(1, Edge::OneToOne)?;
    wan.set_distance(Duration::from_millis(30), 0);
    let far = [targets(&wan, &hosts[..2]), targets(&wan, &hosts[3..4])].concat();
    // The east owns the whole range, so the other sites have to ask for more addresses now and
    // then.
    launch(&mut hosts[..3], 2, &[])?;
    settle(&mut hosts[..3])?;
    let mut given = BTreeMap::from([(hosts[0].allocated("first")?, "first".to_owned())]);
    launch(&mut hosts[3..5], 1, &far[..2])?;
    launch(&mut hosts[5..], 1, &far)?;
    settle(&mut hosts)?;
    let containers = attach_each(fabric, &hosts)?;
    given.extend(
        containers
            .iter()
            .map(|container| (container.address(), container.name().to_owned())),
    );
    let _echoes = containers
        .iter()
        .map(|one| Echo::start(one.netns()))
        .collect::<Result<Vec<_>>>()?;
    let sniffer = Sniffer::start(fabric.netns(), MARKER)?;
    let end = deadline::now() + duration(8, 3600);
    while deadline::now() < end {
        let faults = (0..random.random_range(1..=3)).map(|_| disturb(&wan, &hosts, &mut random));
        let faults = faults.collect::<Result<Vec<_>>>()?;
        // Most faults are short, and a few outlast the keys of a session.
        let length = SECOND
            + duration(6, 300).mul_f64(random.random::<f64>().powi(10))
            + duration(4, 20).mul_f64(random.random());
        let repair = end.min(deadline::now() + length);
        while deadline::now() < repair {
            let [from, to] = [(); 2].map(|()| random.random_range(0..hosts.len()));
            udp_send(
                containers[from].netns(),
                (containers[to].address(), 9).into(),
                MARKER,
            )?;
            let id = format!("id{}", given.len());
            let answer = hosts[from].weft(&["ipam", "allocate", "--timeout", "1s", "--id", &id])?;
            if let Ok(address) = first_address(&answer.stdout) {
                ensure!(
                    given.insert(address, id).is_none(),
                    "{address} was given twice"
                );
            }
            deadline::pause(SECOND / 2);
        }
        wan.repair();
        let took = deadline::until_true(&format!("all talk after {faults:?}"), RECOVERY, || {
            all_talk(&containers)
        })?;
        println!(
            "all talk after {:.1} s; {} addresses; {length:.0?} of {faults:?}",
            took.as_secs_f64(),
            given.len()
        );
    }
    let seen = sniffer.finish()?;
    ensure!(
        seen.marked == 0 && seen.frames > 0,
        "{} of {} frames were unencrypted",
        seen.marked,
        seen.frames
    );
    ensure!(
        given.len() > 1 + containers.len(),
        "no address was given out"
    );
    Ok(())
}

#[test]
fn lasting_faults_between_three_sites_are_recovered_from_within_fifteen_seconds() -> Result<()> {
    scenario(random_faults)
}
