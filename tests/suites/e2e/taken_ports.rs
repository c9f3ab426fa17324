//! While a router restarts, any local user can bind its ports.

use std::net::{TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsRawFd as _;
use std::time::Duration;

use anyhow::{Result, ensure};
use nix::sys::socket::{AddressFamily, SockFlag, SockType, UnixAddr, bind, socket};
use weft_tests::deadline::{self, until_true};
use weft_tests::problems::{Code, in_status};
use weft_tests::traffic::wait_reaches;
use weft_tests::{host, scenario};

const SOON: Duration = Duration::from_secs(30);
const ARGUMENTS: [&str; 4] = ["--no-fastpath", "--gateway", "--metrics", "127.0.0.1:6782"];

#[test]
fn a_router_serves_containers_without_its_ports_and_takes_them_back() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        host::mesh(&mut hosts, &ARGUMENTS)?;
        let (mut near, mut far) = (fabric.container("near")?, fabric.container("far")?);
        hosts[1].attach(&mut far)?;
        hosts[0].terminate()?;
        let taken = hosts[0].netns().run(|| {
            let claim = socket(
                AddressFamily::Unix,
                SockType::Stream,
                SockFlag::SOCK_CLOEXEC,
                None,
            )?;
            bind(
                claim.as_raw_fd(),
                &UnixAddr::new_abstract(b"weft-bridge-weft")?,
            )?;
            let tcp = [
                TcpListener::bind("0.0.0.0:6783")?,
                TcpListener::bind("127.0.0.1:6782")?,
            ];
            Ok((claim, tcp, UdpSocket::bind("0.0.0.0:6783")?))
        })?;
        hosts[0].launch(&ARGUMENTS)?;
        host::settle(&mut hosts)?;
        hosts[0].attach(&mut near)?;
        wait_reaches(near.netns(), far.address(), SOON)?;
        let found = in_status(&hosts[0])?;
        ensure!(
            found
                .iter()
                .filter(|one| one.code == Code::PortUnavailable)
                .count()
                == 3,
            "{found:#?}"
        );

        drop(taken);
        let mesh = (hosts[0].address(), 6783).into();
        until_true("the router listens", SOON, || {
            hosts[1]
                .netns()
                .run(|| Ok(TcpStream::connect_timeout(&mesh, SOON).is_ok()))
        })?;
        host::settle(&mut hosts)?;
        wait_reaches(far.netns(), near.address(), SOON).map(drop)
    })
}

#[test]
fn a_router_starts_while_its_ports_are_taken_and_released_all_the_time() -> Result<()> {
    const TURN: Duration = Duration::from_millis(2);
    scenario(|fabric| {
        let mut hosts = fabric.hosts(1)?;
        host::mesh(&mut hosts, &ARGUMENTS)?;
        let host = &mut hosts[0];
        host.terminate()?;
        let netns = host.netns().clone();
        std::thread::scope(|scope| {
            let restarts = scope.spawn(|| {
                for _ in 0..10 {
                    host.launch(&ARGUMENTS)?;
                    host.wait_ready()?;
                    host.kill()?;
                }
                Ok(())
            });
            netns.run(|| {
                while !restarts.is_finished() {
                    let tcp = ["0.0.0.0:6783", "127.0.0.1:6782"].map(TcpListener::bind);
                    let udp = UdpSocket::bind("0.0.0.0:6783");
                    deadline::pause(TURN);
                    drop((tcp, udp));
                    deadline::pause(TURN);
                }
                Ok(())
            })?;
            restarts.join().expect("the restarts do not panic")
        })
    })
}
