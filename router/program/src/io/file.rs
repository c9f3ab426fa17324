//! Reads the text files that people write: settings, secrets, tokens and policies.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// Reads a file of at most `limit` bytes. It is UTF-8, unless a byte order mark says UTF-16.
///
/// # Errors
/// The file cannot be read, is larger than `limit`, or is in another encoding. The message lacks
/// the path.
pub fn read(path: &Path, limit: usize) -> io::Result<String> {
    read_from(File::open(path)?, limit)
}

/// Like [`read`], but `-` stands for stdin.
///
/// # Errors
/// Those of [`read`].
pub fn read_argument(path: &Path, limit: usize) -> io::Result<String> {
    if path == Path::new("-") {
        return read_from(io::stdin(), limit);
    }
    read(path, limit)
}

/// Returns what an error in `text` says after the file's name. Text from a web page often has
/// no-break spaces, which no editor shows.
pub fn remark(text: &str) -> &'static str {
    let remark = " (which has no-break spaces)";
    if text.contains('\u{a0}') { remark } else { "" }
}

fn read_from(source: impl Read, limit: usize) -> io::Result<String> {
    let mut bytes = Vec::new();
    source.take(limit as u64 + 1).read_to_end(&mut bytes)?;
    if bytes.len() > limit {
        let size = match limit >> 20 {
            0 => format!("{} KiB", limit >> 10),
            mebibytes => format!("{mebibytes} MiB"),
        };
        let reason = format!("it is larger than the limit of {size}");
        return Err(io::Error::other(reason));
    }
    let (text, _, is_malformed) = encoding_rs::UTF_8.decode(&bytes);
    // UTF-16 without a byte order mark passes for UTF-8 with NULs.
    if is_malformed || text.contains('\0') {
        return Err(io::Error::other(
            "its encoding is unknown; save it as UTF-8",
        ));
    }
    Ok(text.into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_byte_order_mark_gives_the_encoding() {
        for bytes in [&b"a\xc3\xa9"[..], b"\xef\xbb\xbfa\xc3\xa9"] {
            assert_eq!(read_from(bytes, 6).unwrap(), "aé");
        }
        for bytes in [b"\xff\xfea\0\xe9\0", b"\xfe\xff\0a\0\xe9"] {
            assert_eq!(read_from(&bytes[..], 6).unwrap(), "aé");
        }
        for bytes in [&b"a\xe9"[..], b"a\0b\0", b"\xff\xfe\0\0a\0\0\0"] {
            let error = read_from(bytes, 8).unwrap_err().to_string();
            assert!(error.contains("save it as UTF-8"), "{error}");
        }
    }

    #[test]
    fn an_endless_file_is_refused_with_the_limit() {
        for (limit, said) in [(4 << 10, "limit of 4 KiB"), (1 << 20, "limit of 1 MiB")] {
            let error = read_from(io::repeat(b'a'), limit).unwrap_err().to_string();
            assert!(error.contains(said), "{error}");
        }
    }
}
