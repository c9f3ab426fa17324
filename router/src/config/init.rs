//! The `--init` flag: how many routers vote in the election that creates a new cluster.

use std::fmt;
use std::num::NonZeroUsize;
use std::str::FromStr;

use super::ConfigError;

/// The expected voters. The election starts when the first address is requested. It needs a
/// majority of them, so that the two sides of a partition cannot both allocate from the range.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Init {
    /// The number of routers, including this one. `None` means the number of dial targets plus one,
    /// or the number of known routers if that is larger.
    pub voters: Option<NonZeroUsize>,
}

impl fmt::Display for Init {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.voters {
            None => f.write_str("consensus"),
            Some(voters) => write!(f, "consensus={voters}"),
        }
    }
}

impl FromStr for Init {
    type Err = ConfigError;

    fn from_str(text: &str) -> Result<Self, ConfigError> {
        match text.split_once('=') {
            None if text == "consensus" => Ok(Self::default()),
            Some(("consensus", peers)) => match peers.parse::<NonZeroUsize>() {
                Ok(voters) if voters.get() <= 10_000 => Ok(Self {
                    voters: Some(voters),
                }),
                _ => Err(ConfigError(format!(
                    "'{peers}' is not a number of peers from 1 to 10000"
                ))),
            },
            _ => Err(ConfigError("expected consensus or consensus=N".to_owned())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modes_are_printed_as_they_are_read() {
        for text in ["consensus", "consensus=3"] {
            assert_eq!(text.parse::<Init>().unwrap().to_string(), text);
        }
    }

    #[test]
    fn invalid_modes_are_rejected() {
        for text in [
            "",
            "consensus=",
            "consensus=0",
            "consensus=-1",
            "consensus=x",
            "consensus=99999",
            "seed=a",
            "observer",
            "paxos",
        ] {
            assert!(text.parse::<Init>().is_err(), "{text:?}");
        }
    }
}
