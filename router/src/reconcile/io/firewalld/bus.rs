//! A minimal D-Bus client for firewalld: method calls with string arguments, and waiting for any
//! signal.
//!
//! ```text
//! message:  byte order 1 | kind 1 | flags 1 | version 1
//!           body length 4 | serial 4 | fields length 4 | fields | body
//! field:    code 1 | signature | value
//! ```
//!
//! The sizes are in bytes. Each field, and the body, begins at a multiple of 8.
//!
//! See "Message Protocol" in the D-Bus specification. The existing D-Bus crates are as large as the
//! whole router.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

/// The timeout of a call. firewalld does not reply while it reloads.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest message that is read, in bytes.
const MESSAGE_LIMIT: usize = 1 << 20;
/// The length of the header before its fields, in bytes.
const HEADER: usize = 16;
const LITTLE_ENDIAN: u8 = b'l';
const VERSION: u8 = 1;

/// The D-Bus message types.
const CALL: u8 = 1;
const RETURN: u8 = 2;
const ERROR: u8 = 3;
const SIGNAL: u8 = 4;
/// The header flag that stops the bus from auto-starting the destination service.
const NO_AUTO_START: u8 = 2;
/// The codes of the header fields.
const PATH: u8 = 1;
const INTERFACE: u8 = 2;
const MEMBER: u8 = 3;
const DESTINATION: u8 = 6;
const SIGNATURE: u8 = 8;

/// A D-Bus object, and the interface whose methods are called.
pub(super) struct Object {
    pub(super) service: &'static str,
    pub(super) path: &'static str,
    pub(super) interface: &'static str,
}

/// The message bus daemon's own object.
pub(super) const BUS: Object = Object {
    service: "org.freedesktop.DBus",
    path: "/org/freedesktop/DBus",
    interface: "org.freedesktop.DBus",
};

/// A connection to a bus. After an I/O error it must not be used again.
pub(super) struct Bus {
    stream: BufReader<UnixStream>,
    serial: u32,
    /// Whether a signal has arrived that `wait_for_signal` has not consumed.
    signalled: bool,
}

impl Bus {
    /// Connects as the user of this process.
    pub(super) fn connect(socket: &Path) -> io::Result<Self> {
        let mut stream = UnixStream::connect(socket)?;
        stream.set_read_timeout(Some(ANSWER_TIMEOUT))?;
        stream.set_write_timeout(Some(ANSWER_TIMEOUT))?;

        // SASL EXTERNAL with an empty identity makes the bus use the socket's credentials. It
        // replies with two lines, `DATA` and `OK`.
        stream.write_all(b"\0AUTH EXTERNAL\r\nDATA\r\nBEGIN\r\n")?;
        let mut stream = BufReader::new(stream);
        let answer = stream.by_ref().take(1024).lines().nth(1).transpose()?;
        if !answer.is_some_and(|line| line.starts_with("OK ")) {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        let mut bus = Self {
            stream,
            serial: 0,
            signalled: false,
        };
        // The bus accepts no other call before this one.
        bus.call(&BUS, "Hello", &[])?.map_err(io::Error::other)?;
        Ok(bus)
    }

    /// Calls a D-Bus method. The inner result is the method's string return value, or the text of
    /// its error reply.
    pub(super) fn call(
        &mut self,
        object: &Object,
        method: &str,
        arguments: &[&str],
    ) -> io::Result<Result<String, String>> {
        // Zero is not a valid serial.
        self.serial = self.serial.checked_add(1).unwrap_or(1);
        self.stream
            .get_mut()
            .write_all(&encode(self.serial, object, method, arguments))?;
        self.stream
            .get_ref()
            .set_read_timeout(Some(ANSWER_TIMEOUT))?;
        // The next reply must be for this call: only one call is outstanding, and the system bus
        // drops unsolicited replies.
        loop {
            match decode(&mut self.stream)? {
                (RETURN, text) => return Ok(Ok(text)),
                (ERROR, text) => return Ok(Err(text)),
                (kind, _) => self.signalled |= kind == SIGNAL,
            }
        }
    }

    /// Waits for a signal. Returns immediately if one has arrived since the last call.
    pub(super) fn wait_for_signal(&mut self) -> io::Result<()> {
        self.stream.get_ref().set_read_timeout(None)?;
        while !self.signalled {
            let (kind, _) = decode(&mut self.stream)?;
            self.signalled = kind == SIGNAL;
        }
        self.signalled = false;
        Ok(())
    }
}

/// Encodes a method call. The type codes are `o` for an object path, `s` for a string and `g` for a
/// signature. A signature is its length, its type codes and a NUL.
fn encode(serial: u32, object: &Object, method: &str, arguments: &[&str]) -> Vec<u8> {
    let mut fields = Vec::new();
    let named = [
        (PATH, b'o', object.path),
        (INTERFACE, b's', object.interface),
        (MEMBER, b's', method),
        (DESTINATION, b's', object.service),
    ];
    for (code, kind, value) in named {
        fields.extend([code, 1, kind, 0]);
        push_string(&mut fields, value);
        pad(&mut fields, 8);
    }
    let count = u8::try_from(arguments.len()).unwrap_or(u8::MAX);
    fields.extend([SIGNATURE, 1, b'g', 0, count]);
    fields.extend(arguments.iter().map(|_| b's').chain([0]));

    let mut body = Vec::new();
    for argument in arguments {
        push_string(&mut body, argument);
    }

    let mut message = [
        [LITTLE_ENDIAN, CALL, NO_AUTO_START, VERSION],
        length(&body),
        serial.to_le_bytes(),
        length(&fields),
    ]
    .concat();
    message.extend(fields);
    pad(&mut message, 8);
    message.extend(body);
    message
}

fn length(bytes: &[u8]) -> [u8; 4] {
    u32::try_from(bytes.len()).unwrap_or(u32::MAX).to_le_bytes()
}

fn pad(bytes: &mut Vec<u8>, multiple: usize) {
    bytes.resize(bytes.len().next_multiple_of(multiple), 0);
}

fn push_string(bytes: &mut Vec<u8>, text: &str) {
    pad(bytes, 4);
    bytes.extend(length(text.as_bytes()));
    bytes.extend(text.bytes().chain([0]));
}

/// Reads a message. Returns its kind, and the string that its body begins with.
fn decode(stream: &mut impl Read) -> io::Result<(u8, String)> {
    let mut header = [[0; 4]; HEADER / 4];
    stream.read_exact(header.as_flattened_mut())?;
    let [[order, kind, ..], body, _serial, fields] = header;
    let length = |bytes| {
        let length = if order == LITTLE_ENDIAN {
            u32::from_le_bytes(bytes)
        } else {
            u32::from_be_bytes(bytes)
        };
        usize::try_from(length)
            .ok()
            .filter(|length| *length <= MESSAGE_LIMIT)
            .ok_or(io::ErrorKind::InvalidData)
    };
    let fields = length(fields)?.next_multiple_of(8);
    let mut rest = vec![0; fields + length(body)?];
    stream.read_exact(&mut rest)?;
    let text = rest[fields..]
        .split_first_chunk()
        .and_then(|(size, text)| text.get(..length(*size).ok()?));
    let text = String::from_utf8_lossy(text.unwrap_or_default());
    Ok((kind, text.into_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_read_back_and_a_damaged_one_does_no_harm() {
        let message = encode(1, &BUS, "AddMatch", &["first", "second"]);
        assert_eq!(
            decode(&mut &message[..]).unwrap(),
            (CALL, "first".to_owned())
        );
        for at in 0..message.len() {
            assert!(decode(&mut &message[..at]).is_err());
            let mut damaged = message.clone();
            damaged[at] = 0xff;
            let _ = decode(&mut &damaged[..]);
        }
    }
}
