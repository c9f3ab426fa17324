//! A bulk transfer over one TCP connection, whose result the caller can compare with the input.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::time::Duration;

use anyhow::{Context, Result};

use crate::container::Container;
use crate::deadline;

/// The connect and stall timeout.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Sends `bytes` from one container to another and returns what arrived there.
///
/// # Errors
/// When the connection fails or stalls for ten seconds.
pub fn carry(from: &Container, to: &Container, bytes: &[u8]) -> Result<Vec<u8>> {
    let listener = to
        .netns()
        .run(|| Ok(TcpListener::bind((Ipv4Addr::UNSPECIFIED, 0))?))?;
    listener.set_nonblocking(true)?;
    let target = (to.address(), listener.local_addr()?.port()).into();
    std::thread::scope(|scope| {
        let receiver = scope.spawn(move || receive(&listener));
        from.netns().run(|| {
            let mut stream = TcpStream::connect_timeout(&target, TIMEOUT).context("TCP connect")?;
            stream.set_write_timeout(Some(TIMEOUT))?;
            stream.write_all(bytes).context("TCP write")?;
            Ok(stream.shutdown(Shutdown::Write)?)
        })?;
        receiver
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

fn receive(listener: &TcpListener) -> Result<Vec<u8>> {
    let accepted = deadline::until("a connection comes in", TIMEOUT * 2, || {
        Ok(listener.accept().ok())
    });
    let ((mut stream, _), _) = accepted?;
    stream.set_nonblocking(false)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    let mut bytes = Vec::new();
    stream.read_to_end(&mut bytes).context("TCP read")?;
    Ok(bytes)
}

/// `length` pseudo-random bytes, so that a lost or duplicated chunk is detected.
pub fn pattern(length: usize) -> Vec<u8> {
    let mut state: u64 = 0x9e37_79b9_7f4a_7c15;
    let mut bytes = Vec::with_capacity(length + 8);
    while bytes.len() < length {
        // xorshift64 (Marsaglia, 2003).
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        bytes.extend_from_slice(&state.to_le_bytes());
    }
    bytes.truncate(length);
    bytes
}
