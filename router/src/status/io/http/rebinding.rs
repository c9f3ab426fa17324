//! DNS rebinding protection for servers that listen only on loopback.
//!
//! A web page can make its own domain resolve to 127.0.0.1, but the browser still sends that domain
//! as `Host`.

use std::net::IpAddr;

use axum::http::uri::Authority;
use axum::http::{HeaderMap, header};

/// Whether `Host` is `localhost` or a loopback address. The port is ignored, because `ssh -L` may
/// change it.
pub fn is_for_loopback(headers: &HeaderMap) -> bool {
    let authority = headers
        .get(header::HOST)
        .and_then(|host| Authority::try_from(host.as_bytes()).ok());
    authority.is_some_and(|authority| {
        let host = authority.host().trim_matches(['[', ']']);
        host.eq_ignore_ascii_case("localhost")
            || host
                .parse()
                .is_ok_and(|address: IpAddr| address.is_loopback())
    })
}
