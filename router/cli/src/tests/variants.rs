//! Writes a file again as people, Windows and macOS save it. Each variant must give the result of
//! the clean file, or an error that names the cause.

use std::fs;
use std::path::Path;

use rand::{RngExt, SeedableRng, rngs::StdRng};
use weft_api::Token;
use weft_gossip::Keyring;
use weft_testbed::Directory;

use crate::{error::CliError, launch};

const SEEDS: u64 = 48;

/// A change to a text, and words of the error if it is refused. With `None`, it must be read.
pub(crate) type Change = (fn(&str) -> String, Option<&'static str>);
/// Like [`Change`], for the bytes.
type Encoding = (fn(&str) -> Vec<u8>, Option<&'static str>);

/// What happens to files of every format.
const WHITE_SPACE: [Change; 4] = [
    (|text| format!("\n{text}\n\n"), None),
    (|text| text.replace('\n', " \n"), None),
    (|text| text.trim_end().to_owned(), None),
    (|text| text.replace('\n', "\r\n"), None),
];

const ENCODINGS: [Encoding; 6] = [
    (|text| text.into(), None),
    (|text| format!("\u{feff}{text}").into(), None),
    (|text| utf16("\u{feff}", text, u16::to_le_bytes), None),
    (|text| utf16("\u{feff}", text, u16::to_be_bytes), None),
    (|text| utf16("", text, u16::to_le_bytes), Some("UTF-8")),
    (latin1, Some("UTF-8")),
];

fn utf16(mark: &str, text: &str, order: fn(u16) -> [u8; 2]) -> Vec<u8> {
    let units = mark.encode_utf16().chain(text.encode_utf16());
    units.flat_map(order).collect()
}

/// Characters that ISO 8859-1 lacks become a quotation mark of Windows-1252.
fn latin1(text: &str) -> Vec<u8> {
    let byte = |character| u8::try_from(character).unwrap_or(0x93);
    text.chars().map(byte).collect()
}

/// Lets `read` read variants of `clean`. Each has some of the `changes`, in their order.
pub(crate) fn check<T: PartialEq>(
    clean: &str,
    changes: &[Change],
    read: impl Fn(&Path) -> Result<T, CliError>,
) {
    let directory = Directory::new();
    let path = directory.path().join("file");
    fs::write(&path, clean).unwrap();
    let expected = read(&path).unwrap();

    for seed in 0..SEEDS {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut text = clean.to_owned();
        let mut causes = Vec::new();
        for (change, cause) in changes.iter().chain(&WHITE_SPACE) {
            if rng.random_bool(if cause.is_some() { 0.15 } else { 0.4 }) {
                text = change(&text);
                causes.extend(*cause);
            }
        }
        let (encode, cause) = ENCODINGS[rng.random_range(..ENCODINGS.len())];
        causes.extend(cause);
        fs::write(&path, encode(&text)).unwrap();

        match read(&path).map_err(|error| error.to_string()) {
            Ok(found) => assert!(found == expected, "seed {seed} misreads {text:?}"),
            Err(error) => assert!(
                causes.iter().any(|cause| error.contains(cause)),
                "seed {seed} refuses {text:?}: {error}"
            ),
        }
    }
}

#[test]
fn variants_of_a_config_file_give_its_settings_or_the_cause() {
    let clean = "secret-file = \"none\"\nsite = \"paris\"\ngateway = true\nmtu = 1400\n\
                 peers = [\"a\", \"b\"]\nipv6-prefix = \"fd00:32::/96\"\n";
    let changes: [Change; 11] = [
        (|text| text.replace("\"paris\"", "“paris”"), Some("quoted")),
        (|text| text.replace("\"none\"", "none"), Some("quoted")),
        (|text| text.replace("6-p", "6_p"), Some("'ipv6-prefix'")),
        (|text| text.replace("true", "\"True\""), None),
        (|text| text.replace("1400", "\" 1400\""), None),
        (|text| text.replace("[\"a\", \"b\"]", "\"a, B,\""), None),
        (|text| text.replace("fd00", "FD00"), None),
        (|text| text.replace('"', "'"), None),
        (|text| text.replace("u = ", "u\u{a0}= "), Some("no-break")),
        (|text| text.replace(" = ", "\t="), None),
        (|text| format!("# Zoë's\n{text}"), None),
    ];
    check(clean, &changes, |path| {
        Ok(format!("{:?}", launch::configured(Some(path))?))
    });
}

#[test]
fn variants_of_a_secret_file_give_its_keys_or_the_cause() {
    let clean = [
        Token::Secret.write(&[0xab; 32]),
        Token::Member.write(&[7; 32]),
    ]
    .join("\n");
    let changes: [Change; 7] = [
        (|text| text.replace("abab", "ABAB"), None),
        (|text| text.replacen("0707", "07\n07", 1), Some("truncated")),
        (|text| format!("\"{}\"", text.replace('\n', "”\n'")), None),
        (|text| format!("WEFT_SECRET={text}"), Some("other text")),
        (|text| format!("{text} # in use\n"), None),
        (|text| format!("# Zoë's\n{text}"), None),
        (|text| text.replace('\n', "\n\t"), None),
    ];
    check(&clean, &changes, |path| -> Result<Keyring, CliError> {
        Ok(launch::read_secret(path)?)
    });
}
