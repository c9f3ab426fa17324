//! Runs the programs on single frames, through `BPF_PROG_TEST_RUN`.

use std::net::UdpSocket;

use anyhow::{Result, ensure};
use aya::programs::TcAttachType::{Egress, Ingress};
use aya::{TestRun as _, TestRunOptions};
use etherparse::PacketBuilder;
use nix::net::if_::if_nametoindex;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use weft_cache::{Program, Programs};
use weft_testbed::{deadline, frames};

use crate::world::{LIMIT, SERVICE, VNI, World, drop_privileges, sh};

/// `TCX_NEXT` and `TCX_REDIRECT`.
const NEXT: u32 = u32::MAX;
const REDIRECT: u32 = 7;

/// Returns the verdict and the frame after a run on the interface with this index.
fn run(
    programs: &mut Programs,
    program: Program,
    index: u32,
    frame: &[u8],
) -> Result<(u32, Vec<u8>)> {
    // The start of `struct __sk_buff`, which ends with `ifindex`.
    let context = [&[0; 40][..], &index.to_ne_bytes()].concat();
    let mut after = vec![0; 2000];
    let result = programs.get(program).test_run(TestRunOptions {
        data_in: Some(frame),
        data_out: Some(&mut after),
        ctx_in: Some(&context),
        ..TestRunOptions::default()
    })?;
    after.truncate(result.data_size_out as usize);
    Ok((result.return_value, after))
}

/// Builds a datagram. The MAC addresses are given by their last two bytes.
fn datagram(
    macs: [[u8; 2]; 2],
    addresses: [[u8; 4]; 2],
    ports: [u16; 2],
    payload: &[u8],
) -> Vec<u8> {
    let [from, to] = macs.map(|[fifth, sixth]| [2, 0, 0, 0, fifth, sixth]);
    let ip = PacketBuilder::ethernet2(from, to).ipv4(addresses[0], addresses[1], 64);
    let mut frame = Vec::new();
    let written = ip.udp(ports[0], ports[1]).write(&mut frame, payload);
    written.expect("the payload is short");
    frame
}

fn tunnelled(from: u8, to: u8, frame: &[u8]) -> Vec<u8> {
    let macs = [[0x99, from], [0x99, to]];
    let addresses = [[10, 99, 0, from], [10, 99, 0, to]];
    let mut outer = datagram(macs, addresses, [512, 6784], &frames::vxlan(VNI, frame));
    outer[40..42].fill(0);
    outer
}

/// Writes the checksum of the IPv4 header of the frame at this offset.
fn seal(frame: &mut [u8], at: usize) {
    frame[at + 24..at + 26].fill(0);
    let checksum = frames::checksum(&frame[at + 14..at + 34]);
    frame[at + 24..at + 26].copy_from_slice(&checksum);
}

#[test]
fn without_an_entry_no_frame_is_touched() -> Result<()> {
    let mut programs = Programs::load()?;
    programs.change(|settings| {
        settings.until = u64::MAX;
        settings.vxlan = 1;
        settings.may_skip_vxlan = 1;
        settings.vxlan_port = 6784;
    });
    let mut rng = StdRng::seed_from_u64(1);
    for _ in 0..2000 {
        let payload = vec![0; rng.random_range(20..200)];
        let mut frame = datagram(rng.random(), rng.random(), rng.random(), &payload);
        if rng.random() {
            frame = tunnelled(1, 2, &frame);
        }
        for _ in 0..rng.random_range(0..4) {
            let at = rng.random_range(0..frame.len());
            frame[at] = rng.random();
        }
        if rng.random_ratio(1, 4) {
            frame.truncate(rng.random_range(54..frame.len()));
        }
        for program in Program::ALL {
            let after = run(&mut programs, program, 0, &frame)?;
            ensure!(after == (NEXT, frame.clone()), "{program:?}: {frame:02x?}");
        }
    }
    Ok(())
}

/// Container 0 talks to the service, whose backend is on the other host. The test plays the router.
#[test]
fn a_hit_has_the_bytes_of_the_path_and_any_other_header_misses() -> Result<()> {
    let world = World::new()?;
    let client = world.containers[0].run(|| Ok(UdpSocket::bind("0.0.0.0:7000")?))?;
    let server = world.containers[1].run(|| Ok(UdpSocket::bind("0.0.0.0:5000")?))?;
    let payload = [7; 40];
    let [near, far, service] = [[10, 32, 0, 1], [10, 32, 0, 2], [10, 96, 0, 10]];
    let request = datagram([[0, 1], [0, 0xf1]], [near, service], [7000, 5000], &payload);
    let sent = datagram([[0, 1], [0, 2]], [near, far], [7000, 5000], &payload);
    let reply = datagram([[0, 2], [0, 1]], [far, near], [5000, 7000], &payload);
    let delivered = datagram([[0, 2], [0, 1]], [service, near], [5000, 7000], &payload);

    // For a kernel without tcx.
    sh(&world.hosts[0], "tc qdisc add dev eth0 clsact")?;

    world.hosts[0].run(|| {
        drop_privileges()?;
        let mut programs = Programs::load()?;
        let [port, vxlan, nic] = ["port0", "vx", "eth0"].map(if_nametoindex);
        let [port, vxlan, nic] = [port?, vxlan?, nic?];
        programs.change(|settings| {
            settings.until = u64::MAX;
            settings.vxlan = vxlan;
            settings.may_skip_vxlan = 1;
            settings.vxlan_port = 6784;
            settings.uplinks[0] = vxlan;
        });
        for (program, interface, way) in [
            (Program::PortIn, c"port0", Ingress),
            (Program::PortOut, c"port0", Egress),
            (Program::PortIn, c"vx", Ingress),
            (Program::PortOut, c"vx", Egress),
            (Program::NicOut, c"eth0", Egress),
        ] {
            programs.get(program).attach(interface, way)?;
        }

        // Each has the number of bytes that select its entry. Few affect the egress path.
        let mut cases = vec![
            (Program::PortIn, port, request, sent.clone(), 42),
            (Program::PortIn, vxlan, reply.clone(), delivered, 42),
            (
                Program::PortOut,
                vxlan,
                sent.clone(),
                tunnelled(1, 2, &sent),
                6,
            ),
        ];
        if programs.can_decapsulate() {
            cases.push((Program::NicIn, nic, tunnelled(2, 1, &reply), reply, 50));
        }
        for (program, index, frame, expected, key_length) in cases {
            if program == Program::NicIn {
                programs.get(program).attach(c"eth0", Ingress)?;
            }
            let inner = frame.len() - 42 - payload.len();
            for bit in 0..key_length * 8 {
                let mut other = frame.clone();
                other[bit / 8] ^= 1 << (bit % 8);
                // The IP identification and the UDP checksum differ within a flow.
                let is_own = [18, 19, inner + 18, inner + 19, inner + 40, inner + 41];
                let is_checksum = [24, 25, inner + 24, inner + 25];
                if !is_checksum.contains(&(bit / 8)) {
                    seal(&mut other, 0);
                    seal(&mut other, inner);
                }

                // The entry must be there before and after that frame.
                let (verdict, _) = deadline::until("the flow hits", LIMIT, || {
                    let (first, mut after) = run(&mut programs, program, index, &frame)?;
                    let verdict = run(&mut programs, program, index, &other)?.0;
                    let last = run(&mut programs, program, index, &frame)?.0;
                    if [first, last] == [REDIRECT; 2] && after.len() == expected.len() {
                        if after.len() > frame.len() {
                            ensure!(frames::checksum(&after[14..34]) == [0, 0]);
                            after[18..20].fill(0);
                            seal(&mut after, 0);
                        }
                        ensure!(after == expected, "{program:?} on {index}: {after:02x?}");
                        return Ok(Some(verdict));
                    }
                    for _ in 0..64 {
                        client.send_to(&payload, (SERVICE[0], 5000))?;
                        server.send_to(&payload, "10.32.0.1:7000")?;
                    }
                    while let Some(request) = programs.next_request() {
                        programs.grant(&request);
                    }
                    Ok(None)
                })?;
                let hits = verdict == REDIRECT;
                ensure!(
                    hits == is_own.contains(&(bit / 8)),
                    "{program:?}, bit {bit}"
                );
            }
            programs.change(|settings| settings.until = 0);
            ensure!(run(&mut programs, program, index, &frame)? == (NEXT, frame));
            programs.change(|settings| settings.until = u64::MAX);
        }
        Ok(())
    })
}
