//! A client of a host's discovery socket.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::{Host, deadline};

/// The flags of `weft attach` with which a container opts in.
pub const OPT_IN: [&str; 2] = ["--label", "weft.internal/discover=true"];

const SOON: Duration = Duration::from_secs(30);

/// Sends a request, and returns the unread body of the response.
///
/// # Errors
/// When the socket is away, or refuses.
pub fn get(host: &Host, path: &str) -> Result<BufReader<UnixStream>> {
    let mut stream = UnixStream::connect(weft_api::discovery_socket(&host.socket()))?;
    stream.set_read_timeout(Some(SOON))?;
    // A response in HTTP/1.0 has no chunks.
    write!(stream, "GET {path} HTTP/1.0\r\n\r\n")?;
    let mut response = BufReader::new(stream);
    let mut lines = (&mut response).lines().map_while(Result::ok);
    let status = lines.next().context("no response")?;
    ensure!(status.contains(" 200 "), "{path}: {status}");
    lines.find(String::is_empty).context("no body")?;
    Ok(response)
}

/// Returns the host and the status of each listed container, sorted, as in `host1 Up (healthy)`.
///
/// # Errors
/// As [`get`].
pub fn listed(host: &Host) -> Result<Vec<String>> {
    let list: Vec<Value> = serde_json::from_reader(get(host, "/containers/json")?)?;
    let line = |container: &Value| {
        let words = [
            &container["Labels"]["weft.internal/host"],
            &container["Status"],
        ];
        words
            .map(|word| word.as_str().unwrap_or_default())
            .join(" ")
    };
    let mut lines = Vec::from_iter(list.iter().map(line));
    lines.sort();
    Ok(lines)
}

/// Waits until [`listed`] returns these lines, and returns how long that took.
///
/// # Errors
/// On timeout.
pub fn wait_listed(host: &Host, expected: &[&str]) -> Result<Duration> {
    let what = format!("{} lists {expected:?}", host.name());
    deadline::until_true(&what, SOON, || {
        let lines = listed(host)?;
        ensure!(lines == expected, "it lists {lines:?}");
        Ok(true)
    })
}
