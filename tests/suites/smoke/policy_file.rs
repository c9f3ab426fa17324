//! Network policies on plain hosts, as a user gives them: `weft policy apply`, `show` and `test`.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use weft_tests::counters::Counters;
use weft_tests::policies::file::{WEB, apply, two_hosts};
use weft_tests::traffic::{Echo, reaches, udp_round_trip, wait_reaches};
use weft_tests::{Container, Host, deadline, host, scenario};

const SECOND: Duration = Duration::from_secs(1);
const PORT: u16 = 80;

/// A TCP connection with continuous traffic: from the server only, or from client and server
/// alternately.
struct Talk {
    heard: Arc<AtomicU64>,
}

impl Talk {
    /// Connects to an unused port of the server. The threads end when a side has received nothing
    /// for ten seconds.
    fn start(
        server: &Container,
        client: &Container,
        port: u16,
        server_alone: bool,
    ) -> Result<Self> {
        let listener = server
            .netns()
            .run(|| Ok(TcpListener::bind(("0.0.0.0", port))?))?;
        let address = (server.address(), port);
        let mut there = client
            .netns()
            .run(|| Ok(TcpStream::connect_timeout(&address.into(), SECOND)?))?;
        let (mut here, _) = listener.accept()?;
        for stream in [&there, &here] {
            stream.set_read_timeout(Some(10 * SECOND))?;
            stream.set_write_timeout(Some(10 * SECOND))?;
        }
        let heard = Arc::new(AtomicU64::new(0));
        let count = Arc::clone(&heard);
        std::thread::spawn(move || -> std::io::Result<()> {
            loop {
                if server_alone {
                    deadline::pause(Duration::from_millis(20));
                } else {
                    here.read_exact(&mut [0])?;
                }
                here.write_all(&[1])?;
            }
        });
        std::thread::spawn(move || -> std::io::Result<()> {
            loop {
                if !server_alone {
                    there.write_all(&[1])?;
                    deadline::pause(Duration::from_millis(20));
                }
                there.read_exact(&mut [0])?;
                count.fetch_add(1, Ordering::Relaxed);
            }
        });
        Ok(Self { heard })
    }

    /// Whether anything arrives within a second.
    fn goes_on(&self) -> bool {
        let before = self.heard.load(Ordering::Relaxed);
        deadline::happens_within(SECOND, || self.heard.load(Ordering::Relaxed) > before + 2)
    }
}

#[test]
fn a_new_policy_ends_what_it_forbids_and_nothing_else() -> Result<()> {
    scenario(|fabric| {
        let (hosts, [web, front, other]) = two_hosts(fabric)?;
        wait_reaches(front.netns(), web.address(), 5 * SECOND)?;
        wait_reaches(other.netns(), web.address(), 5 * SECOND)?;
        // Conntrack was off before the first policy, so these connections are picked up mid-stream,
        // with an unknown initiator.
        let allowed = "ports: [{port: 80, endPort: 89}]";
        let mut talks = Vec::new();
        for (port, server_alone) in [(80, false), (81, true)] {
            talks.push((true, Talk::start(&web, &front, port, server_alone)?));
            talks.push((false, Talk::start(&web, &other, port + 2, server_alone)?));
        }
        ensure!(talks.iter().all(|(_, talk)| talk.goes_on()));
        let said = apply(
            fabric,
            &hosts[0],
            &WEB.replace("ports: [{port: 80}]", allowed),
        )?;
        ensure!(said.contains("1 policy applied"), "{said}");
        deadline::pause(SECOND / 5);
        for (at, (allowed, talk)) in talks.iter().enumerate() {
            ensure!(
                talk.goes_on() == *allowed,
                "connection {at} should go on: {allowed}"
            );
        }
        // The new policy also applies to connections that the old one allowed.
        apply(fabric, &hosts[0], &WEB.replace("port: 80", "port: 81"))?;
        deadline::pause(SECOND / 5);
        for (at, (_, talk)) in talks.iter().enumerate() {
            ensure!(
                talk.goes_on() == (at == 2),
                "only connection 2 is to port 81, not {at}"
            );
        }
        apply(fabric, &hosts[0], "")?;
        ensure!(
            reaches(other.netns(), web.address())?,
            "without policies all may talk"
        );
        let left = hosts[0].netns().filters()?;
        ensure!(!left.contains("jump forward"), "{left}");
        Ok(())
    })
}

#[test]
fn policies_are_shown_tested_counted_and_outlive_their_router() -> Result<()> {
    scenario(|fabric| {
        let (mut hosts, [mut web, front, other]) = two_hosts(fabric)?;
        let _echo = Echo::start(web.netns())?;
        let asks = |from: &Container| udp_round_trip(from.netns(), web.address(), b"hello");
        wait_reaches(other.netns(), web.address(), 5 * SECOND)?;
        apply(
            fabric,
            &hosts[0],
            &WEB.replace("{port: 80}", "{port: 7007, protocol: UDP}"),
        )?;
        ensure!(asks(&front)? && !asks(&other)?);
        hosts[0].expect(&["expose"])?;
        wait_reaches(hosts[0].netns(), web.address(), 2 * SECOND)
            .context("a host always reaches its own containers")?;

        let shown = hosts[0].expect(&["policy", "show"])?;
        ensure!(
            shown.contains("containers name=front: UDP") && shown.contains("7007"),
            "{shown}"
        );
        let tested = hosts[0].weft(&["policy", "test", "other", "web", "7007/udp"])?;
        ensure!(
            tested.code == 1 && tested.stdout == "denied by web (ingress)\n",
            "{tested:?}"
        );
        ensure!(
            hosts[0]
                .weft(&["policy", "test", "front", "web", "7007/udp"])?
                .code
                == 0
        );
        ensure!(
            hosts[0]
                .weft(&["policy", "test", "front", "web", "http"])?
                .code
                == 2
        );
        ensure!(
            hosts[0]
                .weft(&["policy", "test", "front", "wbe", "80"])?
                .code
                == 2
        );
        deadline::until_true("a drop is counted", 5 * SECOND, || {
            let counters = Counters::of(&hosts[0])?;
            Ok(counters.dropped("policy-isolated") > 0.0
                && counters.sum("weft_container_dropped_frames") > 0.0)
        })?;

        hosts[0].kill()?;
        ensure!(
            asks(&front)? && !asks(&other)?,
            "the kernel goes on without the router"
        );
        let rules =
            |host: &Host| Ok::<_, anyhow::Error>(host.netns().filters()?.contains("jump forward"));
        let peer = hosts[1].address().to_string();
        hosts[0].launch(&[&peer])?;
        hosts[0].wait_ready()?;
        ensure!(asks(&front)? && !asks(&other)? && rules(&hosts[0])?);
        // A container that comes back is isolated from its first packet.
        hosts[0].expect(&["detach", web.netns().name()])?;
        hosts[0].attach_with(&mut web, &["--name", "web"])?;
        ensure!(!reaches(other.netns(), web.address())?);
        hosts[0].expect(&["reset", "--force"])?;
        ensure!(!rules(&hosts[0])?, "a reset removes the rules, too");
        Ok(())
    })
}

/// What `kubectl get -o yaml` prints for an application whose database admits its own `web`, and
/// the namespace `ops`.
const EXPORTED: &str = "apiVersion: v1
kind: List
items:
  - {apiVersion: v1, kind: ServiceAccount, metadata: {name: db}}
  - apiVersion: networking.k8s.io/v1
    kind: NetworkPolicy
    metadata: {name: db, namespace: shop, creationTimestamp: null, resourceVersion: '7'}
    spec:
      podSelector: {matchLabels: {app: db}}
      ingress:
        - from:
            - podSelector: {matchLabels: {app: web}}
            - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: ops}}
          ports: [{port: echo, protocol: UDP}]
";

#[test]
fn files_from_kubernetes_select_by_label_and_namespace_and_add_up() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        host::mesh(&mut hosts, &[])?;
        let attach = |host: usize, name: &str, flags: &str| -> Result<Container> {
            let mut container = fabric.container(name)?;
            hosts[host].attach_with(&mut container, &flags.split(' ').collect::<Vec<_>>())?;
            Ok(container)
        };
        let db = attach(
            0,
            "db",
            "--namespace shop --label app=db --label port.weft.internal/echo=7007/udp",
        )?;
        let web = attach(1, "web", "--namespace shop --label app=web")?;
        let namesake = attach(1, "namesake", "--label app=web")?;
        let _echo = Echo::start(db.netns())?;
        let becomes = |what: &str, from: &Container, answered: bool| {
            let is_so = || Ok(udp_round_trip(from.netns(), db.address(), b"hello")? == answered);
            deadline::until_true(what, 30 * SECOND, is_so).map(drop)
        };
        let apply = |name: &str, text: &str| {
            let file = fabric.home().join(name);
            std::fs::write(&file, text)?;
            hosts[0].weft(&["policy", "apply", &file.display().to_string()])
        };
        becomes("db is open", &namesake, true)?;
        ensure!(
            hosts[0]
                .expect(&["status", "attachments"])?
                .contains("app=db")
        );

        let said = apply("shop.yaml", EXPORTED)?.success("apply")?;
        ensure!(
            said.contains("skipped 1 of kind ServiceAccount") && said.contains("metadata.name=ops"),
            "{said}"
        );
        becomes("the web without a namespace is kept out", &namesake, false)?;
        becomes("the web of shop is admitted", &web, true)?;
        becomes(
            "a container of ops is admitted",
            &attach(1, "probe", "--namespace ops")?,
            true,
        )?;

        let refused = apply("bad.yaml", &EXPORTED.replace("UDP", "udp"))?;
        let place = "bad.yaml: NetworkPolicy db: spec.ingress[0].ports[0].protocol";
        ensure!(
            refused.code == 1 && refused.stderr.contains(place),
            "{refused:?}"
        );
        let said = apply("second.yaml", WEB)?.success("apply")?;
        ensure!(!said.contains("shop/db"), "{said}");
        ensure!(
            !udp_round_trip(namesake.netns(), db.address(), b"hello")?,
            "a second file deletes the first"
        );

        hosts[0].expect(&["policy", "remove", "shop/db"])?;
        becomes("db is open again", &namesake, true)?;
        ensure!(
            hosts[0].expect(&["policy", "show"])?.contains("name=front"),
            "the other policy is gone"
        );
        Ok(())
    })
}

#[test]
fn a_broadcast_does_not_reach_an_isolated_container() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(1)?;
        host::mesh(&mut hosts, &[])?;
        let [mut web, mut other] = [fabric.container("web")?, fabric.container("other")?];
        hosts[0].attach_with(&mut web, &["--name", "web"])?;
        hosts[0].attach(&mut other)?;
        let socket = web
            .netns()
            .run(|| weft_tests::traffic::bind_udp([0, 0, 0, 0], PORT))?;
        socket.set_read_timeout(Some(SECOND / 2))?;
        let call = || {
            other.netns().run(|| {
                let socket = std::net::UdpSocket::bind("0.0.0.0:0")?;
                socket.set_broadcast(true)?;
                Ok(socket.send_to(b"who is there?", ("10.47.255.255", PORT))?)
            })
        };
        call()?;
        ensure!(
            socket.recv(&mut [0; 32]).is_ok(),
            "without policies it does"
        );
        apply(fabric, &hosts[0], WEB)?;
        call()?;
        ensure!(socket.recv(&mut [0; 32]).is_err());
        Ok(())
    })
}

#[test]
fn several_files_and_directories_are_one_change_that_prunes_only_the_rest() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(1)?;
        host::mesh(&mut hosts, &[])?;
        let named = |name: &str| WEB.replacen("web", name, 1);
        apply(fabric, &hosts[0], &named("old"))?;
        let dir = fabric.home().join("policies");
        let file = fabric.home().join("third");
        std::fs::create_dir(&dir)?;
        std::fs::write(dir.join("first.yaml"), named("first"))?;
        std::fs::write(dir.join("second.yml"), named("second"))?;
        let [dir, file] = [&dir, &file].map(|path| path.to_string_lossy());
        let command = ["policy", "apply", "--prune", "-f", &dir, "-f", &file];

        let before = hosts[0].expect(&["policy", "export"])?;
        std::fs::write(&*file, named("third").replace("ports", "prots"))?;
        ensure!(hosts[0].weft(&command)?.code == 1);
        ensure!(hosts[0].expect(&["policy", "export"])? == before);

        std::fs::write(&*file, named("third"))?;
        let printed = hosts[0].expect(&command)?;
        ensure!(
            printed.starts_with("deleted policy default/old\n3 policies applied"),
            "{printed}"
        );
        Ok(())
    })
}
