//! The server over real sockets, with a scripted control loop.

use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::*;
use crate::io::testing::get_over;

fn sample() -> Metrics {
    let connection = serde_json::json!({
        "address": "10.0.0.2:6783", "transport": "tcp", "direction": "outbound",
        "state": "established",
        "peer": "1111222233334444", "nickname": "ho\"st2", "datapath": "sleeve", "reason": null,
        "encrypted": true, "mtu": 1424, "rtt_us": 210, "error": null, "retry_in_ms": null
    });
    let peer = |nickname: &str, rtt: u64| {
        serde_json::json!({
            "name": "1111222233334444", "nickname": nickname, "role": "admin", "site": "default",
            "reachable": true, "hops": 1, "via": null,
            "links": [], "datapath": "sleeve", "rtt_us": rtt
        })
    };
    let status = serde_json::json!({
        "version": "0.1.0", "ready": true,
        "peer": {"name": "8c1f0a3be27d9954", "nickname": "host1", "incarnation": 3,
                 "role": "admin", "site": "default"},
        "encryption": true, "targets": [], "connections": [connection],
        "peers": [peer("host2", 210), peer("host3", 900), peer("host4", 300)],
        "ipam": {"state": "ready", "reason": null, "range": "10.32.0.0/12",
                 "owned": 524_288, "used": 3, "owners": []},
        "attachments": [], "drops": {"no-path": 10}
    });
    let frames = |direction: &str, value| weft_api::Counter {
        name: "frames".to_owned(),
        help: "Frames carried".to_owned(),
        labels: std::collections::BTreeMap::from([("direction".to_owned(), direction.to_owned())]),
        value,
    };
    Metrics {
        status: serde_json::from_value(status).unwrap(),
        counters: vec![frames("in", 7), frames("out", 8)],
        detached: Vec::new(),
        policy_drops: [(weft_api::DropReason::PolicyDenied, 4)].into(),
        backends: Vec::new(),
        is_docker_plugin_up: Some(false),
        last_contact_ms: Some(1500),
        cni: vec![weft_api::CallTimes {
            verb: "add".to_owned(),
            failures: 1,
            seconds: 9.25,
            buckets: vec![(0.5, 2), (5.0, 1)],
            overflow: 1,
        }],
    }
}

#[tokio::test]
async fn metrics_health_and_readiness_reflect_the_control_loop() {
    let server = MetricsServer::bind("127.0.0.1:0".parse().unwrap(), BridgeName::default())
        .await
        .unwrap();
    let address = server.address().unwrap();
    let (sender, mut calls) = mpsc::channel::<IncomingCall>(4);
    let server = tokio::spawn(server.serve(sender));
    let answers = tokio::spawn(async move {
        for (request, response) in [
            (Request::Metrics, Response::Metrics(Box::new(sample()))),
            (
                Request::Health,
                Response::Done(vec!["2 of 3 peers".to_owned()]),
            ),
            (Request::Health, Response::Done(Vec::new())),
            (
                Request::Health,
                Response::Done(vec!["2 of 3 peers".to_owned()]),
            ),
        ] {
            let call = calls.recv().await.unwrap();
            assert_eq!(call.request, request);
            call.reply.send(Ok(response)).unwrap();
        }
        drop(calls.recv().await.unwrap());
        calls
    });
    let get = async |path| get_over(TcpStream::connect(address).await.unwrap(), path).await;
    let text = get("/metrics").await;
    assert!(
        text.contains("content-type: application/openmetrics-text"),
        "{text}"
    );
    for line in [
        "weft_ready 1.0",
        "weft_info{version=\"0.1.0\",nickname=\"host1\",site=\"default\"} 1.0",
        "weft_connections{state=\"established\"} 1.0",
        "weft_peer_datapaths{datapath=\"sleeve\"} 3.0",
        "weft_peer_rtt_seconds{statistic=\"median\"} 0.0003",
        "weft_peer_rtt_seconds{statistic=\"max\"} 0.0009",
        "weft_last_contact_age_seconds 1.5",
        "weft_ipam_range_addresses 1048576.0",
        "weft_cni_call_failures_total{verb=\"add\"} 1",
        "weft_cni_call_duration_seconds_count{verb=\"add\"} 4",
        "weft_cni_call_duration_seconds_bucket{le=\"5.0\",verb=\"add\"} 3",
        "weft_cni_call_duration_seconds_bucket{le=\"+Inf\",verb=\"add\"} 4",
        "weft_ipam_state{state=\"ready\"} 1.0",
        "weft_ipam_owned_addresses 524288.0",
        "weft_frames_total{direction=\"in\"} 7",
        "weft_frames_total{direction=\"out\"} 8",
        "weft_dropped_frames_total{reason=\"no-path\"} 10",
        "weft_dropped_frames_total{reason=\"policy-denied\"} 4",
        "weft_docker_plugin_up 0.0",
        "# EOF",
    ] {
        assert!(
            text.lines().any(|each| each == line),
            "{line} is missing in\n{text}"
        );
    }
    assert!(get("/healthz").await.starts_with("HTTP/1.1 200"));
    assert!(get("/readyz").await.starts_with("HTTP/1.1 200"));
    let text = get("/readyz").await;
    assert!(text.starts_with("HTTP/1.1 503"), "{text}");
    assert!(text.ends_with("not ready: 2 of 3 peers\n"), "{text}");
    assert!(
        get("/healthz").await.starts_with("HTTP/1.1 503"),
        "alive is what answers"
    );
    assert!(
        get("/v1/status").await.starts_with("HTTP/1.1 404"),
        "nothing of the API listens on the network"
    );
    drop(answers.await.unwrap());
    server.await.unwrap();
}

#[tokio::test]
async fn an_address_in_use_is_named() {
    let first = MetricsServer::bind("127.0.0.1:0".parse().unwrap(), BridgeName::default())
        .await
        .unwrap();
    let address = first.address().unwrap();
    let error = MetricsServer::bind(address, BridgeName::default())
        .await
        .unwrap_err()
        .to_string();
    assert!(
        error.starts_with(&format!("cannot listen on {address} for metrics: ")),
        "{error}"
    );
}

#[tokio::test]
async fn idle_connections_do_not_block_a_health_check() {
    let server = MetricsServer::bind("127.0.0.1:0".parse().unwrap(), BridgeName::default())
        .await
        .unwrap();
    let address = server.address().unwrap();
    let (sender, mut calls) = mpsc::channel::<IncomingCall>(200);
    let _server = tokio::spawn(server.serve(sender));
    let mut held = Vec::new();
    for number in 0..100 {
        let mut stream = TcpStream::connect(address).await.unwrap();
        if number % 2 == 0 {
            stream
                .write_all(b"GET /metrics HTTP/1.1\r\nHost: weft\r\n")
                .await
                .unwrap(); // and it never ends
        }
        held.push(stream);
    }
    let answers = tokio::spawn(async move {
        let call = calls.recv().await.unwrap();
        call.reply.send(Ok(Response::Done(Vec::new()))).unwrap();
        calls
    });
    let asked = get_over(TcpStream::connect(address).await.unwrap(), "/healthz");
    let text = timeout(Duration::from_secs(2), asked)
        .await
        .expect("it is answered at once");
    assert!(text.starts_with("HTTP/1.1 200"), "{text}");
    drop(answers.await.unwrap());
}
