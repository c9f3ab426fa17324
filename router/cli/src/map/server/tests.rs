//! Tests the server over real sockets, against a fake router.

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    sync::mpsc,
};
use weft_api::Metrics;

use super::*;
use weft_router::api::io::server::Api;
use weft_testbed::Directory;

/// A server without a running router.
async fn without_router() -> Server {
    Server::bind(Client::new("/no/such/dir/weft.sock"))
        .await
        .unwrap()
}

/// Sends a request and returns the whole response.
async fn ask(port: u16, line: &str, host: &str) -> String {
    let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port))
        .await
        .unwrap();
    let request = format!("{line} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).await.unwrap();
    text
}

#[tokio::test]
async fn the_page_is_found_only_at_its_address_and_only_from_this_computer() {
    let server = without_router().await;
    let (port, prefix) = (server.port, server.page.prefix.clone());
    assert_eq!(server.address(), format!("http://127.0.0.1:{port}{prefix}"));
    assert_ne!(
        prefix,
        without_router().await.page.prefix,
        "each start has a new address"
    );
    tokio::spawn(server.serve());
    let page = format!("GET {prefix}");
    for host in [
        format!("127.0.0.1:{port}"),
        "localhost:9000".to_owned(),
        "LOCALHOST".to_owned(),
    ] {
        let text = ask(port, &page, &host).await;
        assert!(
            text.starts_with("HTTP/1.1 200") && text.contains("<title>Weft</title>"),
            "{host}: {text}"
        );
    }
    for host in [
        "evil.example",
        "evil.example:80",
        "127.0.0.1.evil.example",
        "localhost@evil.example",
        "",
        "[",
    ] {
        let text = ask(port, &page, host).await;
        assert!(
            text.starts_with("HTTP/1.1 4") && !text.contains("Weft"),
            "{host}: {text}"
        );
    }
    let guess = prefix.replace(|digit: char| digit.is_ascii_hexdigit(), "0");
    for line in [
        "GET /".to_owned(),
        "GET /status".to_owned(),
        "GET /page.js".to_owned(),
        format!("GET {guess}"),
        format!("GET {guess}status"),
        format!("GET {}", prefix.trim_end_matches('/')),
        format!("GET {prefix}nothing"),
        format!("GET {prefix}../status"),
        format!("POST {prefix}status"),
    ] {
        let text = ask(port, &line, "127.0.0.1").await;
        assert!(text.starts_with("HTTP/1.1 404"), "{line}: {text}");
    }
}

#[tokio::test]
async fn the_page_loads_its_own_files_and_nothing_else() {
    let server = without_router().await;
    let (port, prefix) = (server.port, server.page.prefix.clone());
    tokio::spawn(server.serve());
    let page = ask(port, &format!("GET {prefix}"), "localhost").await;
    assert!(
        page.contains("content-security-policy: default-src 'none'; script-src 'self'"),
        "{page}"
    );
    let links = page.split(['"', '\'']).zip(page.split(['"', '\'']).skip(1));
    let links: Vec<&str> = links
        .filter(|(before, _)| before.ends_with("src=") || before.ends_with("href="))
        .map(|(_, link)| link)
        .collect();
    assert_eq!(links, ["data:,", "page.css", "page.js"]);
    for name in &links[1..] {
        let file = ask(port, &format!("GET {prefix}{name}"), "localhost").await;
        assert!(
            file.starts_with("HTTP/1.1 200") && file.len() > 1000,
            "{name}: {file}"
        );
    }
    for (name, _, text) in FILES {
        assert!(
            !text.contains("http:") && !text.contains("https:") && !text.contains("style="),
            "{name}"
        );
    }
}

#[tokio::test]
async fn the_snapshot_has_the_status_and_the_containers_of_every_host() {
    let directory = Directory::new();
    let path = directory.path().join("weft.sock");
    let (sender, mut calls) = mpsc::channel(4);
    let router = tokio::spawn(Api::bind(&path).unwrap().serve(sender));
    let server = Server::bind(Client::new(path)).await.unwrap();
    let (port, line) = (server.port, format!("GET {}status", server.page.prefix));
    tokio::spawn(server.serve());
    let answers = tokio::spawn(async move {
        let status = status::sample();
        let endpoint = |mac: &str, addresses: &[&str], names: &[&str]| -> Endpoint {
            let peer = "1111222233334444";
            let text = serde_json::json!({
                "mac": mac, "addresses": addresses,
                "peer": peer, "nickname": "host2", "names": names,
            });
            serde_json::from_value(text).unwrap()
        };
        let endpoints = vec![
            endpoint(
                "0a:58:0a:20:00:01",
                &["10.32.0.1", "fd00::1"],
                &["web", "www"],
            ),
            endpoint("0e:11:11:22:22:33", &["10.32.0.2"], &[]), // the host's own
            endpoint("0a:58:0a:20:00:03", &[], &[]),            // learned by its bridge
            endpoint("0a:58:0a:20:00:04", &["10.32.0.4"], &[]),
        ];
        for _ in 0..2 {
            let call: weft_router::api::io::server::IncomingCall = calls.recv().await.unwrap();
            let answer = if call.request == Request::Endpoints {
                Response::Endpoints(endpoints.clone())
            } else {
                let (counters, cni) = (Vec::new(), Vec::new());
                Response::Metrics(Box::new(Metrics {
                    status: status.clone(),
                    counters,
                    detached: Vec::new(),
                    last_contact_ms: None,
                    cni,
                    policy_drops: BTreeMap::new(),
                    backends: Vec::new(),
                    is_docker_plugin_up: None,
                }))
            };
            call.reply.send(Ok(answer)).unwrap();
        }
    });
    let text = ask(port, &line, "127.0.0.1").await;
    let (head, body) = text.split_once("\r\n\r\n").unwrap();
    assert!(
        head.starts_with("HTTP/1.1 200") && head.contains("cache-control: no-store"),
        "{head}"
    );
    let snapshot: serde_json::Value = serde_json::from_str(body).unwrap();
    assert_eq!(snapshot["status"]["peer"]["nickname"], "host1");
    assert_eq!(
        snapshot["containers"],
        serde_json::json!({"1111222233334444": ["web 10.32.0.1 fd00::1", "10.32.0.4"]})
    );
    answers.await.unwrap();
    router.await.unwrap();
    let text = ask(port, &line, "127.0.0.1").await;
    assert!(
        text.starts_with("HTTP/1.1 503") && text.contains("no router answers on"),
        "{text}"
    );
}
