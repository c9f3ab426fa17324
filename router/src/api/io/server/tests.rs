//! The API over a real socket, with a scripted control loop.

use std::{io::Write as _, os::unix::net::UnixStream as Blocking};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::{net::UnixStream, task::spawn_blocking};
use weft_api::Client;

use super::*;
use crate::io::testing::get_over;
use weft_testbed::Directory;

/// Starts an API server. Returns a client, the call queue and the server's task.
fn api(
    dir: &Directory,
) -> (
    Client,
    mpsc::Receiver<IncomingCall>,
    tokio::task::JoinHandle<()>,
) {
    let path = dir.path().join("weft.sock");
    let (sender, receiver) = mpsc::channel(4);
    let server = tokio::spawn(Api::bind(&path).unwrap().serve(sender));
    (Client::new(path), receiver, server)
}

async fn ask_blocking(client: &Client, request: Request) -> Result<Response, ApiError> {
    let client = client.clone();
    spawn_blocking(move || client.call(&request)).await.unwrap()
}

#[tokio::test]
async fn a_request_reaches_the_loop_and_its_answer_comes_back() {
    let dir = Directory::new();
    let (client, mut calls, server) = api(&dir);
    let answers = tokio::spawn(async move {
        let call = calls.recv().await.unwrap();
        assert_eq!(
            call.request,
            Request::PeerAdd {
                peers: vec!["host2".to_owned()],
                replace: true
            }
        );
        call.reply
            .send(Ok(Response::Done(vec!["dialling".to_owned()])))
            .unwrap();
        let call = calls.recv().await.unwrap();
        call.reply
            .send(Err(ApiError::not_now("no addresses yet")))
            .unwrap();
        drop(calls.recv().await.unwrap());
    });
    let request = Request::PeerAdd {
        peers: vec!["host2".to_owned()],
        replace: true,
    };
    assert_eq!(
        ask_blocking(&client, request).await,
        Ok(Response::Done(vec!["dialling".to_owned()]))
    );
    let error = ask_blocking(&client, Request::Prime { timeout_ms: 10 })
        .await
        .unwrap_err();
    assert_eq!(error, ApiError::not_now("no addresses yet"));
    let error = ask_blocking(&client, Request::Hide).await.unwrap_err();
    assert_eq!(error, ApiError::no_router("the router is stopping"));
    answers.await.unwrap();
    server.await.unwrap();
    assert!(
        !dir.path().join("weft.sock").exists(),
        "the file goes with the router"
    );
    let error = ask_blocking(&client, Request::Status).await.unwrap_err();
    assert_eq!(error.code, ErrorCode::NoRouter, "{error}");
}

#[tokio::test]
async fn the_last_answer_is_written_before_the_server_ends() {
    let dir = Directory::new();
    let (client, mut calls, server) = api(&dir);
    let idle = UnixStream::connect(dir.path().join("weft.sock"))
        .await
        .unwrap();
    let lines = vec!["x".repeat(1 << 20); 4];
    let expected = lines.clone();
    let router = tokio::spawn(async move {
        calls
            .recv()
            .await
            .unwrap()
            .reply
            .send(Ok(Response::Done(lines)))
            .unwrap();
        drop(calls);
        timeout(Duration::from_secs(8), server)
            .await
            .expect("an idle connection does not hold the end")
            .unwrap();
    });
    assert_eq!(
        ask_blocking(&client, Request::Reset { force: false }).await,
        Ok(Response::Done(expected))
    );
    router.await.unwrap();
    drop(idle);
}

#[tokio::test]
async fn a_large_answer_arrives_whole() {
    let dir = Directory::new();
    let (client, mut calls, _server) = api(&dir);
    let lines: Vec<String> = (0..100_000).map(|line| format!("line {line}")).collect();
    let expected = lines.clone();
    tokio::spawn(async move {
        calls
            .recv()
            .await
            .unwrap()
            .reply
            .send(Ok(Response::Plan(lines)))
    });
    assert_eq!(
        ask_blocking(&client, Request::Plan).await,
        Ok(Response::Plan(expected))
    );
}

#[tokio::test]
async fn a_control_loop_timeout_is_a_retryable_error() {
    let dir = Directory::new();
    let (client, mut calls, _server) = api(&dir);
    let held = tokio::spawn(async move { calls.recv().await });
    let error = ask_blocking(&client, Request::Prime { timeout_ms: 0 })
        .await
        .unwrap_err();
    assert_eq!(error.code, ErrorCode::NotNow, "{error}");
    drop(held.await.unwrap());
}

#[tokio::test]
async fn a_client_that_disconnects_cancels_its_call() {
    let dir = Directory::new();
    let (_client, mut calls, _server) = api(&dir);
    let mut stream = UnixStream::connect(dir.path().join("weft.sock"))
        .await
        .unwrap();
    let body = serde_json::to_string(&Request::Prime { timeout_ms: 60_000 }).unwrap();
    let head =
        format!("POST {CALL_PATH} HTTP/1.1\r\nHost: weft\r\nContent-Type: application/json\r\n");
    let request = format!("{head}Content-Length: {}\r\n\r\n{body}", body.len());
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut call = calls.recv().await.unwrap();
    assert!(!call.reply.is_closed());
    drop(stream);
    timeout(Duration::from_secs(5), call.reply.closed())
        .await
        .unwrap();
}

#[tokio::test]
async fn the_server_survives_malformed_requests() {
    let dir = Directory::new();
    let (client, mut calls, _server) = api(&dir);
    let path = dir.path().join("weft.sock");
    for request in [
        &b"\0\xff\r\n\r\n"[..],
        b"GET / HTTP/9.9\r\n\r\n",
        b"POST /v1/call HTTP/1.1\r\nContent-Length: 9",
    ] {
        Blocking::connect(&path)
            .unwrap()
            .write_all(request)
            .unwrap();
    }
    let attach = weft_api::Attach {
        id: None,
        addresses: vec![],
        ifname: "eth0".to_owned(),
        default_route: true,
        no_spoof_check: false,
        netns: "/x".to_owned(),
        netns_inode: 1,
        timeout_ms: 1,
        names: vec![],
        labels: weft_api::ContainerLabels::new(),
    };
    let error = ask_blocking(&client, Request::Attach(attach))
        .await
        .unwrap_err();
    assert_eq!(error.code, ErrorCode::Usage);
    let text = get_over(UnixStream::connect(&path).await.unwrap(), "/v1/nonsense").await;
    assert!(text.starts_with("HTTP/1.1 404"), "{text}");
    tokio::spawn(async move {
        calls
            .recv()
            .await
            .unwrap()
            .reply
            .send(Ok(Response::Done(vec![])))
    });
    assert_eq!(
        ask_blocking(&client, Request::Hide).await,
        Ok(Response::Done(vec![]))
    );
}

#[tokio::test]
async fn a_client_that_sends_too_much_learns_the_limit() {
    let dir = Directory::new();
    let (_client, _calls, _server) = api(&dir);
    let body = vec![b' '; LARGEST_REQUEST + (1 << 20)];
    let length = body.len();
    for (head, end) in [
        (format!("Content-Length: {length}\r\n\r\n"), ""),
        (
            format!("Transfer-Encoding: chunked\r\n\r\n{length:x}\r\n"),
            "\r\n0\r\n\r\n",
        ),
    ] {
        let mut stream = UnixStream::connect(dir.path().join("weft.sock"))
            .await
            .unwrap();
        let head = format!("POST {CALL_PATH} HTTP/1.1\r\n{head}");
        for part in [head.as_bytes(), &body, end.as_bytes()] {
            stream.write_all(part).await.unwrap();
        }
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        assert!(response.contains("limit of 48 MiB"), "{response}");
    }
}

#[tokio::test]
async fn a_connection_is_not_kept_alive() {
    let dir = Directory::new();
    let (_client, _calls, _server) = api(&dir);
    let mut stream = UnixStream::connect(dir.path().join("weft.sock"))
        .await
        .unwrap();
    stream.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    let mut response = String::new();
    let closed = timeout(
        Duration::from_secs(30),
        stream.read_to_string(&mut response),
    );
    closed.await.unwrap().unwrap();
    assert!(response.starts_with("HTTP/1.1 404"), "{response}");
}
