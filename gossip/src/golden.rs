//! Compares sample values with a golden file, which has the bytes that a released version wrote for
//! them.
//!
//! A line is a name, followed by fields in hex; `-` is an empty field. An entry has three: its
//! kind, its ID and its value.

use std::collections::BTreeMap;

use crate::record_entries::{EntryKey, RawEntry, RecordEntry};
use crate::schema;

/// A field that no message has: number 1000, with the string `new`.
pub const UNKNOWN_FIELD: [u8; 6] = [0xc2, 0x3e, 3, b'n', b'e', b'w'];

/// The lines of a golden file that have yet to be checked.
#[derive(Debug)]
pub struct Golden {
    lines: BTreeMap<String, Vec<Vec<u8>>>,
    /// The lines that the file lacks, ready to be added.
    missing: Vec<String>,
}

impl Golden {
    /// Parses a file.
    ///
    /// # Panics
    /// If a field is not hex.
    pub fn parse(text: &str) -> Self {
        let field = |word: &str| hex::decode(word.trim_matches('-')).expect("a field is hex");
        let lines = text.lines().filter_map(|line| line.split_once(' '));
        let lines =
            lines.map(|(name, fields)| (name.to_owned(), fields.split(' ').map(field).collect()));
        Self {
            lines: lines.collect(),
            missing: Vec::new(),
        }
    }

    /// Returns the lines that are entries.
    pub fn entries(&self) -> impl Iterator<Item = RawEntry<'_>> {
        self.lines.values().filter_map(|fields| {
            let [kind, id, value] = &fields[..] else {
                return None;
            };
            Some(RawEntry {
                kind: u16::from_be_bytes(*kind.first_chunk()?),
                id,
                value,
            })
        })
    }

    /// Returns the fields of a line. If there is none, [`Self::finish`] asks for one with
    /// `current`.
    pub fn take(&mut self, name: &str, current: &[&[u8]]) -> Option<Vec<Vec<u8>>> {
        let fields = self.lines.remove(name);
        if fields.is_none() {
            let word = |field: &&[u8]| {
                if field.is_empty() {
                    "-".to_owned()
                } else {
                    hex::encode(field)
                }
            };
            let words: Vec<_> = current.iter().map(word).collect();
            self.missing.push(format!("{name} {}", words.join(" ")));
        }
        fields
    }

    /// Checks that a line reads as this entry, also with a field that this version does not know.
    ///
    /// # Panics
    /// If it does not.
    #[track_caller]
    pub fn entry<F: RecordEntry>(&mut self, name: &str, id: &F::Id, value: &F) {
        let kind = F::KIND.to_be_bytes();
        let id = EntryKey::new::<F>(id).id.0;
        let expected = schema::encode(value);
        let Some(fields) = self.take(name, &[&kind, &id, &expected]) else {
            return;
        };
        assert_eq!(
            fields[..2],
            [kind.to_vec(), id.clone()],
            "the kind or the ID of {name} has changed"
        );
        for value in [fields[2].clone(), [&fields[2][..], &UNKNOWN_FIELD].concat()] {
            let read = RawEntry {
                kind: F::KIND,
                id: &id,
                value: &value,
            }
            .reencode::<F>();
            assert_eq!(
                read.as_ref(),
                Ok(&expected),
                "{name} has changed its meaning"
            );
        }
    }

    /// Checks that every sample had a line, and every line a sample.
    ///
    /// # Panics
    /// If not. The message has the lines to add.
    pub fn finish(self) {
        assert!(
            self.missing.is_empty(),
            "add a golden file with these lines:\n{}\n",
            self.missing.join("\n")
        );
        assert!(
            self.lines.is_empty(),
            "no sample for {:?}",
            self.lines.keys()
        );
    }
}
