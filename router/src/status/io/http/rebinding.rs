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
    let Some(header) = headers.get(header::HOST) else {
        return false;
    };
    let Ok(authority) = Authority::try_from(header.as_bytes()) else {
        return false;
    };
    let host = authority.host().trim_matches(['[', ']']);
    host.eq_ignore_ascii_case("localhost") || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}
