//! A minimal HTTP/1.1 client for the local router: one request per connection, and no chunked
//! encoding.

use std::{
    io::{self, Read, Write},
    os::unix::net::UnixStream,
};

use crate::deadline::Deadline;

/// The maximum response size in bytes: about ten times the size of the status document with 10,000
/// peers.
const RESPONSE_LIMIT: usize = 64 << 20;

/// The maximum size of the status line and headers, in bytes.
const HEAD_LIMIT: usize = 16 << 10;

/// The maximum number of response headers.
const HEADER_LIMIT: usize = 32;

/// Posts `body` and returns the response body.
pub(crate) fn post(
    stream: &mut UnixStream,
    path: &str,
    body: &[u8],
    deadline: Deadline,
) -> io::Result<Vec<u8>> {
    let head = format!(
        "POST {path} HTTP/1.1\r\n\
         Host: weft\r\n\
         Content-Type: application/json\r\n\
         Content-Length: {}\r\n\
         Connection: close\r\n\
         \r\n",
        body.len()
    );
    stream.set_write_timeout(Some(deadline.left()?))?;
    stream.write_all(head.as_bytes())?;
    stream.write_all(body)?;

    let mut received = Vec::with_capacity(4096);
    let mut chunk = [0; 16 << 10];
    loop {
        if let Some(start) = body_start(&received)? {
            return Ok(received.split_off(start));
        }
        stream.set_read_timeout(Some(deadline.left()?))?;
        let read = match stream.read(&mut chunk) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(read) => read,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(error) => return Err(error),
        };
        received.extend_from_slice(&chunk[..read]);
        if received.len() > RESPONSE_LIMIT {
            return Err(malformed("larger than 64 MiB"));
        }
    }
}

/// The offset of the body; `None` until the whole response has arrived.
fn body_start(received: &[u8]) -> io::Result<Option<usize>> {
    let mut headers = [httparse::EMPTY_HEADER; HEADER_LIMIT];
    let mut response = httparse::Response::new(&mut headers);
    // The status code is ignored, because the body says whether the request has failed.
    let parsed = response.parse(received);
    let head = match parsed.map_err(|error| malformed(&error.to_string()))? {
        httparse::Status::Complete(head) => head,
        httparse::Status::Partial if received.len() > HEAD_LIMIT => {
            return Err(malformed("headers too large"));
        }
        httparse::Status::Partial => return Ok(None),
    };

    let length: usize = response
        .headers
        .iter()
        .find(|header| header.name.eq_ignore_ascii_case("content-length"))
        .and_then(|header| str::from_utf8(header.value).ok()?.parse().ok())
        .ok_or_else(|| malformed("missing Content-Length header"))?;
    Ok((received.len() - head >= length).then_some(head))
}

fn malformed(what: &str) -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        format!("malformed response: {what}"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_is_complete_when_as_many_bytes_as_announced_have_arrived() {
        let whole = b"HTTP/1.1 200 OK\r\nContent-LENGTH: 5\r\n\r\nhello";
        for cut in 0..whole.len() {
            assert_eq!(body_start(&whole[..cut]).unwrap(), None, "cut at {cut}");
        }
        assert_eq!(body_start(whole).unwrap(), Some(whole.len() - 5));
    }

    #[test]
    fn an_answer_that_is_not_http_is_an_error() {
        assert!(body_start(b"SSH-2.0\r\n\r\n").is_err());
        assert!(body_start(b"HTTP/1.1 200 OK\r\n\r\n").is_err());
        assert!(body_start(b"HTTP/1.1 200 OK\r\nContent-Length: many\r\n\r\n").is_err());
        assert!(body_start(&[b'x'; 20 << 10]).is_err());
    }
}
