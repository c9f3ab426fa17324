//! Converts the join token to and from its message.

use std::net::SocketAddr;

use weft_gossip::Psk;
use weft_gossip::schema::{Schema, Unreadable};
use weft_schema::token::{self as wire, SecretKind};

use super::{FIXED, JoinToken};
use crate::setup::settings::Settings;

fn is_fixed(key: &str) -> bool {
    FIXED.iter().any(|(fixed, _)| *fixed == key)
}

impl Schema for JoinToken {
    type Wire = wire::JoinToken;

    fn to_wire(&self) -> wire::JoinToken {
        let secret = |key: &Option<[u8; 32]>| wire::Secret {
            kind: Some(key.map_or(SecretKind::Open(()), |key| SecretKind::Key(key.to_wire()))),
        };
        let settings = self.settings.iter().map(|(key, words)| wire::Setting {
            key: key.to_owned(),
            words: words.to_vec(),
            is_fixed: is_fixed(key),
        });
        let peer = |&(address, is_gateway): &(SocketAddr, bool)| wire::Peer {
            address: address.to_wire(),
            is_gateway,
        };
        wire::JoinToken {
            cluster: self.cluster.to_wire(),
            secrets: self.secrets.iter().map(secret).collect(),
            secrets_written: self.secrets_written.to_wire(),
            settings: settings.collect(),
            peers: self.peers.iter().map(peer).collect(),
        }
    }

    fn from_wire(wire: wire::JoinToken) -> Result<Self, Unreadable> {
        if !(1..=Psk::LIMIT).contains(&wire.secrets.len()) {
            return Err(Unreadable);
        }
        let secrets = wire.secrets.into_iter().map(|secret| match secret.kind.ok_or(Unreadable)? {
            SecretKind::Key(key) => <[u8; 32]>::from_wire(key).map(Some),
            SecretKind::Open(()) => Ok(None),
        });
        let mut settings = Settings::default();
        for setting in wire.settings {
            if setting.is_fixed && !is_fixed(&setting.key) {
                return Err(Unreadable);
            }
            settings.set_list(&setting.key, setting.words);
        }
        // A peer of an unknown kind is only one address less to try.
        let peer = |peer: wire::Peer| Some((SocketAddr::from_wire(peer.address).ok()?, peer.is_gateway));
        Ok(Self {
            cluster: Schema::from_wire(wire.cluster)?,
            secrets: secrets.collect::<Result<_, _>>()?,
            secrets_written: Schema::from_wire(wire.secrets_written)?,
            settings,
            peers: wire.peers.into_iter().filter_map(peer).collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::time::Duration;

    use proptest::collection::vec;
    use proptest::prelude::*;
    use weft_api::Token;
    use weft_gossip::{ClusterId, schema};

    use super::*;
    use crate::setup::settings::tests::given;
    use crate::setup::token::LIMIT;

    /// What every golden token means. It uses each field.
    fn example() -> JoinToken {
        let peers = [("192.0.2.1:6783", false), ("[2001:db8::2]:7000", true)];
        JoinToken {
            cluster: ClusterId::from_bytes([0xab; 16]),
            secrets: vec![Some([7; 32]), None],
            secrets_written: Duration::from_millis(1_800_000_000_123),
            settings: given("--range 10.48.0.0/16 --trusted-subnets 10.0.0.0/8,fd00::/64"),
            peers: peers.map(|(address, is_gateway)| (address.parse().unwrap(), is_gateway)).into(),
        }
    }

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
        let versions = fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/golden")).unwrap();
        let areas = versions.filter_map(|version| fs::read_dir(version.unwrap().path().join("token")).ok());
        let files: Vec<_> = areas.flatten().map(|file| file.unwrap().path()).collect();
        assert!(!files.is_empty(), "add token/join.txt with {}", example().encode());
        for file in files {
            let token = JoinToken::decode(&fs::read_to_string(&file).unwrap()).unwrap();
            assert!(token == example(), "{} has changed its meaning", file.display());
        }
    }

    #[test]
    fn what_a_later_version_may_add_is_skipped() {
        let setting = b"\x0a\x05later\x12\x01x";
        let named_peer = b"\x7a\x05host2";
        assert!(decode(&with_field(15, b"later")).unwrap() == example());
        assert!(decode(&with_field(5, named_peer)).unwrap() == example());
        let mut flags = Settings::default();
        decode(&with_field(4, setting)).unwrap().complete(&mut flags, &Default::default()).unwrap();
        assert_eq!(flags.get("later"), None);
    }

    #[test]
    fn an_unknown_kind_of_secret_or_fixed_setting_needs_the_newer_version() {
        for bytes in [with_field(2, b"\x7a\x01k"), with_field(4, b"\x0a\x05later\x18\x01")] {
            let error = decode(&bytes).err().unwrap();
            assert!(error.contains("install the newer version"), "{error}");
        }
    }

    #[test]
    fn a_token_above_the_limit_is_refused() {
        let mut token = example();
        token.settings.set("site", "x".repeat(LIMIT));
        assert!(decode(&schema::encode(&token)).err().unwrap().contains("longer than"));
    }

    proptest! {
        #[test]
        fn a_mutated_token_is_refused_or_reads_back(edits in vec(any::<(usize, u8)>(), 0..4), tail in vec(any::<u8>(), 0..4)) {
            let mut bytes = [schema::encode(&example()), tail].concat();
            let length = bytes.len();
            for (at, byte) in edits {
                bytes[at % length] = byte;
            }
            if let Ok(token) = decode(&bytes) {
                prop_assert!(JoinToken::decode(&token.encode()).unwrap() == token);
                let _ = token.complete(&mut Settings::default(), &Default::default());
            }
        }
    }
}
