//! A minimal HTTP client for the tests of the servers.

use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// Sends a GET request over the stream, and returns the whole response.
pub(crate) async fn get_over(
    mut stream: impl AsyncReadExt + AsyncWriteExt + Unpin,
    path: &str,
) -> String {
    let request = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).await.unwrap();
    text
}
