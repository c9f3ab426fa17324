//! Measures the highest rate of one UDP flow, and the CPU time that it takes.

use std::net::UdpSocket;
use std::time::Duration;

use anyhow::{Result, anyhow};
use nix::sys::socket::{setsockopt, sockopt};
use weft_tests::deadline;

use crate::clock::{heading, row};
use crate::samples::{Pairs, busy_seconds};
use crate::stage::{Cable, Stage};
use crate::system::System;

const SIZES: [usize; 2] = [1200, 100];
/// The search halves this range of datagrams a second, in ratio, `STEPS` times: to 5 %.
const RATES: [f64; 2] = [20e3, 640e3];
const STEPS: usize = 6;
const TIME: Duration = Duration::from_millis(400);
/// The share of the datagrams that must arrive.
const DELIVERED: f64 = 0.99;
/// Once the sender is done, the receiver stops after a silence of this length.
const SILENCE: Duration = Duration::from_millis(50);
const SOCKET_BUFFER: usize = 64 << 20;

pub(crate) fn compare(rounds: usize) -> Result<()> {
    compare_on("plain hosts", |_| Ok(()), rounds)?;
    compare_on("Docker's hosts", Stage::add_docker_rules, rounds)
}

fn compare_on(hosts: &str, equip: fn(&Stage) -> Result<()>, rounds: usize) -> Result<()> {
    let build = |system: System| {
        let stage = Stage::new()?;
        equip(&stage)?;
        let stage = system.build(stage)?;
        stage.set_cable(Cable::Nic)?;
        anyhow::Ok(stage)
    };
    let stages = [build(System::Sleeve)?, build(System::Nebula)?];
    heading(&format!("UDP on {hosts}: sleeve / nebula"));
    for size in SIZES {
        let [rates, times] = Pairs::take_several(rounds, |side| highest_rate(&stages[side], size))?;
        row(&format!("{size} bytes, 1,000"), "s", &rates);
        row("  µs of CPU", "datagram", &times);
    }
    System::Sleeve.verify(&stages[0])
}

/// Returns the highest rate that arrives, in thousands a second, and the whole machine's CPU time
/// for each datagram at that rate, in µs.
fn highest_rate(stage: &Stage, size: usize) -> Result<[f64; 2]> {
    let [mut low, mut high] = RATES;
    let mut best = [0.0; 2];
    for _ in 0..STEPS {
        let rate = (low * high).sqrt();
        let before = busy_seconds()?;
        let flow = Flow::run(stage, size, rate)?;
        let busy = busy_seconds()? - before;
        if flow.arrived < DELIVERED * flow.sent {
            high = rate;
            continue;
        }
        low = rate;
        // The sender may fall short of its rate, and a queue may deliver late.
        let thousands = flow.arrived / flow.took.as_secs_f64() / 1e3;
        if thousands > best[0] {
            best = [thousands, busy / flow.arrived * 1e6];
        }
    }
    Ok(best)
}

struct Flow {
    sent: f64,
    arrived: f64,
    /// The time until the last datagram arrived.
    took: Duration,
}

impl Flow {
    fn run(stage: &Stage, size: usize, rate: f64) -> Result<Self> {
        let [near, far] = [0, 1].map(|index| {
            let container = &stage.containers[index];
            let bind = || Ok(UdpSocket::bind((container.address(), 0))?);
            container.netns().run(bind)
        });
        let (near, far) = (near?, far?);
        near.connect(far.local_addr()?)?;
        setsockopt(&far, sockopt::RcvBufForce, &SOCKET_BUFFER)?;
        far.set_read_timeout(Some(SILENCE))?;

        let began = deadline::now();
        std::thread::scope(|scope| {
            let receiver = scope.spawn(|| {
                let mut buffer = vec![0; size];
                let mut arrived = 0.0;
                let mut took = TIME;
                loop {
                    if far.recv(&mut buffer).is_ok() {
                        arrived += 1.0;
                        took = began.elapsed();
                    } else if began.elapsed() > TIME {
                        return (arrived, took);
                    }
                }
            });
            let datagram = vec![1; size];
            let mut sent = 0.0;
            while began.elapsed() < TIME {
                if sent < began.elapsed().as_secs_f64() * rate {
                    near.send(&datagram)?;
                    sent += 1.0;
                } else {
                    deadline::pause(Duration::from_micros(20));
                }
            }
            let received = receiver.join();
            let (arrived, took) = received.map_err(|_| anyhow!("the receiver has panicked"))?;
            Ok(Self {
                sent,
                arrived,
                took,
            })
        })
    }
}
