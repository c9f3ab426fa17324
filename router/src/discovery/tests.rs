//! Tests of the socket, with updates that no cluster has made.

use std::fs::{self, Permissions};
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use serde_json::{Value, json};
use weft_api::{ContainerLabels, DISCOVER_LABEL, Health, Listing, Registration};
use weft_gossip::schema::{Message as _, Schema as _};
use weft_ipam::arbiter::Timestamp;
use weft_testbed::{Directory, deadline, ensure_in_time};

use super::catalogue::{Catalogue, EVENT_LIMIT};
use super::io::DiscoverySocket;
use super::*;
use crate::containers::entries::Naming;

const RULE: &str = "Host(`shop.example`) && Header(`a`, `b = \"c\", ü`)";
const PATIENCE: Duration = Duration::from_secs(60);

fn id(number: u32) -> String {
    format!("{number:08x}").repeat(8)
}

/// Returns an attachment of a container that Compose has started, with labels for Traefik.
fn source(number: u32, network: &str, registration: Registration) -> Source {
    let labels = [
        (DISCOVER_LABEL, "true"),
        ("weft.internal/host", "forged"),
        ("com.docker.compose.config-hash", &id(number)),
        ("com.docker.compose.container-number", "1"),
        ("com.docker.compose.oneoff", "False"),
        ("com.docker.compose.project", "shop"),
        ("com.docker.compose.project.working_dir", "/srv/shop"),
        ("com.docker.compose.service", "web"),
        ("traefik.enable", "true"),
        ("traefik.http.routers.shop.rule", RULE),
        ("traefik.http.routers.shop.tls.domains[0].main", "example"),
    ];
    let labels = ContainerLabels::from(labels.map(|(key, value)| (key.into(), value.into())));
    let address = Ipv4Addr::from_bits(0x0a20_0000 + number);
    let container = Container {
        names: [].into(),
        id: None,
        labels: weft_api::selectable_labels(&labels),
        image_labels: [].into(),
        naming: Some(Naming {
            at: Timestamp(0),
            addresses: vec![ipnet::Ipv4Net::new_assert(address, 12)],
            spoof_check: true,
            pod: None,
        }),
    };
    let listing = Listing {
        id: id(number),
        name: format!("web-{number}"),
        created: number.into(),
        network: network.to_owned(),
        ports: ["80/tcp".to_owned(), "no port".to_owned()].into(),
        ..Listing::of(&labels).unwrap()
    };
    let named = Named {
        registration,
        addresses: [IpAddr::V4(address)].into(),
        ..Named::default()
    };
    Source {
        mac: MacAddr::from_ip(address),
        named: Arc::new(named),
        can_serve: true,
        container: container.to_wire().encode_to_vec(),
        listing: Discoverable(listing).to_wire().encode_to_vec(),
    }
}

fn in_health(number: u32, health: Health) -> Source {
    let registration = Registration {
        health,
        ..Registration::default()
    };
    source(number, "Proxy", registration)
}

fn ready(number: u32) -> Source {
    in_health(number, Health::Ready)
}

fn update(peer: u32, attachments: impl IntoIterator<Item = Source>) -> Update {
    let host = Host {
        nickname: format!("host{peer}"),
        site: "default".to_owned(),
        attachments: attachments.into_iter().collect(),
    };
    Update {
        is_first: false,
        hosts: [(PeerName::from_u64(peer.into()), host)].into(),
    }
}

struct Served {
    socket: DiscoverySocket,
    path: PathBuf,
    _directory: Directory,
}

impl Served {
    fn new() -> Self {
        let directory = Directory::new();
        let path = directory.path().join("discovery/docker.sock");
        Self {
            socket: DiscoverySocket::spawn(&path).unwrap(),
            path,
            _directory: directory,
        }
    }

    /// Starts the socket, and answers the subscription that a first client causes.
    fn with(updates: impl IntoIterator<Item = Update>) -> Self {
        let mut first = Update {
            is_first: true,
            ..Update::default()
        };
        updates.into_iter().for_each(|update| first.merge(update));
        let mut served = Self::new();
        let _client = served.send("GET /networks");
        let runtime = tokio::runtime::Builder::new_current_thread().build();
        let subscription = runtime.unwrap().block_on(served.socket.next_subscription());
        assert_eq!(subscription, Some(true));
        served.socket.send(first);
        deadline::until_true("the socket answers", PATIENCE, || {
            Ok(served.ask("GET /networks").0 == 200)
        })
        .unwrap();
        served
    }

    /// Sends a request in HTTP/1.0, whose response has no chunks.
    fn send(&self, line: &str) -> BufReader<UnixStream> {
        let mut stream = UnixStream::connect(&self.path).unwrap();
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        let line = line.replace('"', "%22");
        write!(stream, "{line} HTTP/1.0\r\n\r\n").unwrap();
        BufReader::new(stream)
    }

    /// Returns the status of the response, and its unread body.
    fn open(&self, line: &str) -> (u16, BufReader<UnixStream>) {
        let mut response = self.send(line);
        let lines = response.by_ref().lines().map(Result::unwrap);
        let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
        assert!(head.contains(&"api-version: 1.52".to_owned()), "{head:?}");
        (head[0][9..12].parse().unwrap(), response)
    }

    fn ask(&self, line: &str) -> (u16, Value) {
        let (status, body) = self.open(line);
        (status, serde_json::from_reader(body).unwrap())
    }
}

fn next_action(events: &mut BufReader<UnixStream>) -> String {
    let event: Value = serde_json::from_str(&events.lines().next().unwrap().unwrap()).unwrap();
    let [name, action] = [&event["Actor"]["Attributes"]["name"], &event["Action"]];
    format!("{} {}", name.as_str().unwrap(), action.as_str().unwrap())
}

#[test]
fn a_container_has_its_whole_labels_and_its_true_host() {
    let served = Served::with([update(1, [ready(1)]), update(2, [ready(2)])]);
    let (_, list) = served.ask("GET /v1.24/containers/json");
    let (_, newest) = served.ask(&format!("GET /containers/{}/json", id(2)));
    assert_eq!(list.as_array().unwrap().len(), 2);
    assert_eq!(list[0]["Labels"], newest["Config"]["Labels"]);
    let labels = &list[0]["Labels"];
    assert_eq!(labels["traefik.http.routers.shop.rule"], RULE);
    assert_eq!(
        labels["traefik.http.routers.shop.tls.domains[0].main"],
        "example"
    );
    assert_eq!(labels["weft.internal/host"], "host2");
    assert_eq!(newest["NetworkSettings"]["Ports"], json!({"80/tcp": null}));

    let on_proxy = &list[0]["NetworkSettings"]["Networks"]["Proxy"];
    assert_eq!(on_proxy["IPAddress"], "10.32.0.2");
    assert_eq!(
        served.ask("GET /networks").1[0]["Id"],
        on_proxy["NetworkID"]
    );
    for word in ["web-2", "/web-2", "00000002"] {
        assert_eq!(
            served.ask(&format!("GET /containers/{word}/json")).1,
            newest
        );
    }
}

#[test]
fn all_else_is_refused_with_a_reason() {
    let served = Served::with([update(1, [ready(1), ready(2)])]);
    for (line, status, reason) in [
        ("POST /containers/web-1/stop", 403, "read-only"),
        ("DELETE /containers/web-1/json", 403, "read-only"),
        ("GET /containers/web-1/logs", 403, "read-only"),
        ("GET /containers//json", 403, "read-only"),
        ("GET /v1.23/version", 400, "too old"),
        ("GET /v2.0/version", 400, "too new"),
        ("GET /containers/other/json", 404, "No such container"),
        ("GET /containers/0000/json", 400, "any of 2"),
        ("GET /networks/other", 404, "not found"),
        ("GET /containers/json?size=1", 400, "sizes"),
        ("GET /containers/json?limit=x", 400, "limit"),
        ("GET /containers/json?filters=x", 400, "JSON"),
        (
            r#"GET /containers/json?filters={"volume":[]}"#,
            400,
            "volume",
        ),
        (
            r#"GET /containers/json?filters={"name":["("]}"#,
            400,
            "name=(",
        ),
        ("GET /events?since=yesterday", 400, "seconds"),
        ("GET /events?since=2&until=1", 400, "after"),
    ] {
        let (seen, body) = served.ask(line);
        let message = body["message"].as_str().unwrap();
        assert!(seen == status && message.contains(reason), "{line}: {body}");
    }
}

#[test]
fn a_list_is_refused_until_the_router_knows_the_cluster() {
    let served = Served::new();
    assert_eq!(served.ask("GET /version").0, 200);
    assert_eq!(served.ask("GET /containers/json").0, 503);
}

#[test]
fn every_change_is_an_event_at_which_traefik_lists_again() {
    let served = Served::with([update(1, [ready(1)])]);
    let (_, mut events) = served.open(r#"GET /events?filters={"type":{"container":true}}"#);
    let (_, mut deaths) = served.open(r#"GET /events?filters={"event":["die"]}"#);
    for (health, actions) in [
        (Some(Health::Starting), &["start"][..]),
        (Some(Health::Ready), &["health_status: healthy"]),
        (Some(Health::Paused), &["pause", "health_status: unhealthy"]),
        (
            Some(Health::Stopping),
            &["unpause", "health_status: unhealthy"],
        ),
        (None, &["die", "destroy"]),
    ] {
        let second = health.map(|health| in_health(2, health));
        served
            .socket
            .send(update(1, second.into_iter().chain([ready(1)])));
        for action in actions {
            assert_eq!(next_action(&mut events), format!("web-2 {action}"));
        }
    }
    assert_eq!(next_action(&mut deaths), "web-2 die");
    let now = crate::io::clock::unix_time().as_secs() + 1;
    let (_, past) = served.open(&format!("GET /events?since=1.5&until={now}"));
    assert_eq!(past.lines().count(), 8);
}

#[test]
fn a_change_between_a_list_and_the_request_for_events_is_not_lost() {
    let served = Served::with([update(1, [ready(1)])]);
    let mut client = BufReader::new(UnixStream::connect(&served.path).unwrap());
    client.get_mut().set_read_timeout(Some(PATIENCE)).unwrap();
    let mut ask_for = |path: &str, awaited: &str| {
        write!(client.get_mut(), "GET {path} HTTP/1.1\r\nHost: a\r\n\r\n").unwrap();
        let mut lines = client.by_ref().lines();
        assert!(lines.any(|line| line.unwrap().contains(awaited)));
    };
    ask_for("/containers/json", "web-1");
    served.socket.send(update(2, [ready(2)]));
    deadline::until_true("web-2 is listed", PATIENCE, || {
        Ok(served.ask("GET /containers/web-2/json").0 == 200)
    })
    .unwrap();
    ask_for("/events", "web-2");
}

#[test]
fn a_new_container_gets_no_clients_before_it_is_open_on_all_its_networks() {
    let on = |network: &str| {
        let registration = Registration {
            network: Some(network.to_owned()),
            networks: vec!["back".to_owned(), "proxy".to_owned()],
            ..Registration::default()
        };
        source(1, network, registration)
    };
    let closed = Source {
        can_serve: false,
        ..on("proxy")
    };
    let mut catalogue = Catalogue::default();
    for (attachments, health) in [
        (vec![on("back")], Some("starting")),
        (vec![on("back"), closed], Some("starting")),
        (vec![on("proxy"), on("back")], None),
        (vec![on("proxy")], None),
    ] {
        let interfaces = attachments.len();
        catalogue.apply(update(1, attachments), Duration::ZERO);
        let [container] = &catalogue.all()[..] else {
            panic!("{catalogue:?}");
        };
        assert_eq!(container.health(), health);
        assert_eq!(container.interfaces.len(), interfaces);
    }
}

#[test]
fn ten_thousand_containers_are_listed_in_time_beside_slow_clients() -> anyhow::Result<()> {
    let host = |peer| update(peer, (0..100).map(|at| ready(peer * 100 + at)));
    let served = Served::with((0..100).map(host));
    let unread = Vec::from_iter((0..20).map(|_| served.open("GET /containers/json")));
    let (_, slow) = served.open("GET /events");
    let mut silent = UnixStream::connect(&served.path)?;
    silent.write_all(b"GET /containers/js")?;

    let start = deadline::now();
    let mut body = Vec::new();
    served
        .open("GET /containers/json")
        .1
        .read_to_end(&mut body)?;
    let time = start.elapsed();
    ensure_in_time!(time <= Duration::from_millis(200), "a list took {time:?}");
    let list: Vec<serde::de::IgnoredAny> = serde_json::from_slice(&body)?;
    assert_eq!(list.len(), 10_000);

    // A client that has missed events must notice: its stream ends.
    (0..100).for_each(|peer| served.socket.send(update(peer, [])));
    deadline::until_true("all are gone", PATIENCE, || {
        Ok(served.ask("GET /networks").1 == json!([]))
    })?;
    assert!(slow.lines().map(Result::unwrap).count() <= EVENT_LIMIT);
    drop(unread);
    Ok(())
}

#[test]
fn the_directory_outlives_the_socket_which_no_user_of_the_host_can_reach() {
    for (above, expected) in [(0o700, 0o666), (0o755, 0o600)] {
        let directory = Directory::new();
        fs::set_permissions(directory.path(), Permissions::from_mode(above)).unwrap();
        let path = weft_api::discovery_socket(&directory.path().join("weft.sock"));
        let socket = DiscoverySocket::spawn(&path).unwrap();
        assert_eq!(path.metadata().unwrap().mode() & 0o777, expected);
        drop(socket);
        assert!(!path.exists() && directory.path().join("discovery").is_dir());
    }
}
