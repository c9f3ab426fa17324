//! Converts the join token to and from its Protocol Buffers message.

use std::net::SocketAddr;

use weft_gossip::schema::{Schema, Unreadable};
use weft_gossip::{ClusterKey, Keyring};
use weft_schema::token::{self as wire, SecretKind};

use super::{Contact, FIXED, JoinToken};
use crate::setup::settings::Settings;

/// Whether a setting must be the same on every host.
fn is_fixed(key: &str) -> bool {
    FIXED.iter().any(|(fixed, _)| *fixed == key)
}

impl Schema for JoinToken {
    type Wire = wire::JoinToken;

    fn to_wire(&self) -> wire::JoinToken {
        let secret = |key: ClusterKey| wire::Secret {
            kind: Some(match key {
                ClusterKey::OPEN => SecretKind::Open(()),
                ClusterKey::Secret(secret) => SecretKind::Key(secret.to_wire()),
                ClusterKey::Public(public) => SecretKind::Public(public.to_wire()),
            }),
        };
        let settings = self.settings.iter().map(|(key, words)| wire::Setting {
            key: key.to_owned(),
            words: words.to_vec(),
            is_fixed: is_fixed(key),
        });
        let peer = |peer: &Contact| wire::Peer {
            address: peer.address.to_wire(),
            is_gateway: peer.is_gateway,
            site: peer.site.clone().unwrap_or_default(),
        };
        wire::JoinToken {
            cluster: self.cluster.to_wire(),
            secrets: self.keyring.keys().map(secret).collect(),
            keys: self.keys.to_wire(),
            settings: settings.collect(),
            peers: self.peers.iter().map(peer).collect(),
        }
    }

    fn from_wire(wire: wire::JoinToken) -> Result<Self, Unreadable> {
        let secrets =
            wire.secrets
                .into_iter()
                .map(|secret| match secret.kind.ok_or(Unreadable)? {
                    SecretKind::Key(secret) => Schema::from_wire(secret).map(ClusterKey::Secret),
                    SecretKind::Public(public) => Schema::from_wire(public).map(ClusterKey::Public),
                    SecretKind::Open(()) => Ok(ClusterKey::OPEN),
                });
        let keyring = match secrets.collect::<Result<Vec<_>, _>>()?[..] {
            [current] => Keyring::new(current),
            [current, previous] => Keyring {
                current,
                previous: Some(previous),
            },
            _ => return Err(Unreadable),
        };
        if wire.keys.is_empty() {
            return Err(Unreadable);
        }
        let mut settings = Settings::default();
        for setting in wire.settings {
            // A later version requires agreement on a setting that this one cannot check.
            if setting.is_fixed && !is_fixed(&setting.key) {
                return Err(Unreadable);
            }
            settings.set_list(&setting.key, setting.words);
        }
        // An address that this version cannot read is skipped, because the others may suffice.
        let peer = |peer: wire::Peer| {
            Some(Contact {
                address: SocketAddr::from_wire(peer.address).ok()?,
                is_gateway: peer.is_gateway,
                site: Some(peer.site).filter(|site| !site.is_empty()),
            })
        };
        Ok(Self {
            cluster: Schema::from_wire(wire.cluster)?,
            keyring,
            keys: Schema::from_wire(wire.keys)?,
            settings,
            peers: wire.peers.into_iter().filter_map(peer).collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use proptest::collection::vec;
    use proptest::prelude::*;
    use weft_api::Token;
    use weft_gossip::schema;

    use super::*;
    use crate::setup::token::{LIMIT, tests::example};

    fn decode(bytes: &[u8]) -> Result<JoinToken, String> {
        JoinToken::decode(&Token::Join.write(bytes)).map_err(|error| error.to_string())
    }

    /// Appends a length-delimited field. A repeated field gains an element that way.
    fn with_field(number: u8, content: &[u8]) -> Vec<u8> {
        let header = [number << 3 | 2, content.len().try_into().unwrap()];
        [&schema::encode(&example())[..], &header, content].concat()
    }

    #[test]
    fn the_golden_token_of_every_version_keeps_its_meaning() {
        let versions =
            fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/golden")).unwrap();
        let areas =
            versions.filter_map(|version| fs::read_dir(version.unwrap().path().join("token")).ok());
        let files: Vec<_> = areas.flatten().map(|file| file.unwrap().path()).collect();
        assert!(
            !files.is_empty(),
            "add token/join.txt with {}",
            example().encode()
        );
        for file in files {
            let token = JoinToken::decode(&fs::read_to_string(&file).unwrap()).unwrap();
            assert!(
                token == example(),
                "{} has changed its meaning",
                file.display()
            );
        }
    }

    #[test]
    fn the_fuzz_corpus_has_a_valid_token_and_passes_through_its_target() {
        let files = fs::read_dir(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../../tests/fuzz/corpus/token"
        ))
        .unwrap();
        let corpus: Vec<_> = files
            .map(|file| fs::read(file.unwrap().path()).unwrap())
            .collect();
        assert!(corpus.iter().any(|bytes| decode(bytes).is_ok()));
        corpus.iter().for_each(|bytes| crate::fuzz_token(bytes));
    }

    #[test]
    fn what_a_later_version_may_add_is_skipped() {
        let setting = b"\x0a\x05later\x12\x01x";
        let named_peer = b"\x7a\x05host2";
        assert!(decode(&with_field(15, b"later")).unwrap() == example());
        assert!(decode(&with_field(5, named_peer)).unwrap() == example());
        let mut flags = Settings::default();
        decode(&with_field(4, setting))
            .unwrap()
            .complete(&mut flags, &Default::default(), false)
            .unwrap();
        assert_eq!(flags.get("later"), None);
    }

    #[test]
    fn an_unknown_kind_of_secret_or_fixed_setting_needs_the_newer_version() {
        for bytes in [
            with_field(2, b"\x7a\x01k"),
            with_field(4, b"\x0a\x05later\x18\x01"),
        ] {
            let error = decode(&bytes).err().unwrap();
            assert!(error.contains("install the newer version"), "{error}");
        }
    }

    #[test]
    fn a_token_above_the_limit_is_refused() {
        let mut token = example();
        token.settings.set("site", "x".repeat(LIMIT));
        assert!(
            decode(&schema::encode(&token))
                .err()
                .unwrap()
                .contains("longer than")
        );
    }

    proptest! {
            #[test]
            fn a_mutated_token_is_refused_or_reads_back(
                edits in vec(any::<(usize, u8)>(), 0..4),
                tail in vec(any::<u8>(), 0..4),
            ) {
                let mut bytes = [schema::encode(&example()), tail].concat();
                let length = bytes.len();
                for (at, byte) in edits {
                    bytes[at % length] = byte;
                }
    crate::setup::fuzz_token(&bytes);
            }
        }
}
