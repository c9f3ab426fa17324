//! The versions of the CNI specification, and the verbs that each version supports.

use serde::{Deserialize, Serialize};

use crate::{call::Verb, error::Error};

/// A version of the CNI specification.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Version {
    V0_1_0,
    V0_2_0,
    V0_3_0,
    V0_3_1,
    V0_4_0,
    V1_0_0,
    V1_1_0,
}

impl Version {
    /// All supported versions, oldest first.
    pub(crate) const ALL: [Self; 7] = [
        Self::V0_1_0,
        Self::V0_2_0,
        Self::V0_3_0,
        Self::V0_3_1,
        Self::V0_4_0,
        Self::V1_0_0,
        Self::V1_1_0,
    ];
    /// The version of VERSION's response and of errors, unless the configuration names one.
    pub(crate) const NEWEST: Self = Self::V1_1_0;

    /// The version as text.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::V0_1_0 => "0.1.0",
            Self::V0_2_0 => "0.2.0",
            Self::V0_3_0 => "0.3.0",
            Self::V0_3_1 => "0.3.1",
            Self::V0_4_0 => "0.4.0",
            Self::V1_0_0 => "1.0.0",
            Self::V1_1_0 => "1.1.0",
        }
    }

    /// Returns the version that a configuration requests. Without `cniVersion`, this is the oldest
    /// version.
    pub(crate) fn of(input: &[u8]) -> Result<Self, Error> {
        let requested = requested(input)?.unwrap_or_default();
        if requested.is_empty() {
            return Ok(Self::V0_1_0);
        }
        let known = Self::ALL
            .into_iter()
            .find(|version| version.as_str() == requested);
        known.ok_or_else(|| {
            let shown: String = requested.chars().take(40).collect();
            Error::incompatible(format!(
                "cniVersion {shown:?} is not supported; supported versions: {}",
                Self::ALL.map(Self::as_str).join(", ")
            ))
        })
    }

    /// Returns an error if `verb` was introduced in a later version of the specification than this
    /// one.
    pub(crate) fn allows(self, verb: Verb) -> Result<(), Error> {
        let since = match verb {
            Verb::Add | Verb::Del => Self::V0_1_0,
            Verb::Check => Self::V0_4_0,
            Verb::Gc | Verb::Status => Self::V1_1_0,
        };
        if self >= since {
            return Ok(());
        }
        Err(Error::incompatible(format!(
            "{} needs cniVersion {} or later, not {}",
            verb.as_str(),
            since.as_str(),
            self.as_str()
        )))
    }
}

/// Builds the response to VERSION.
pub(crate) fn document(input: &[u8]) -> String {
    #[derive(Serialize)]
    #[serde(rename_all = "camelCase")]
    struct Versions<'a> {
        cni_version: &'a str,
        supported_versions: [&'static str; 7],
    }
    let requested = requested(input).ok().flatten().unwrap_or_default();
    let cni_version = if requested.is_empty() {
        Version::NEWEST.as_str()
    } else {
        &requested
    };
    let versions = Versions {
        cni_version,
        supported_versions: Version::ALL.map(Version::as_str),
    };
    crate::result::json(&versions)
}

/// The value of `cniVersion`.
fn requested(input: &[u8]) -> Result<Option<String>, Error> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Requested {
        cni_version: Option<String>,
    }
    let requested: Requested =
        serde_json::from_slice(input).map_err(|error| Error::undecodable(&error))?;
    Ok(requested.cni_version)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_answers_whatever_it_is_given() {
        let all =
            r#""supportedVersions":["0.1.0","0.2.0","0.3.0","0.3.1","0.4.0","1.0.0","1.1.0"]}"#;
        for (input, echoed) in [
            (r#"{"cniVersion":"0.4.0"}"#, "0.4.0"),
            (r#"{"cniVersion":"9.9.9"}"#, "9.9.9"),
            (r#"{"cniVersion":7}"#, "1.1.0"),
            ("", "1.1.0"),
            ("rubbish", "1.1.0"),
        ] {
            assert_eq!(
                document(input.as_bytes()),
                format!(r#"{{"cniVersion":"{echoed}",{all}"#)
            );
        }
    }

    #[test]
    fn an_unknown_version_is_error_1_and_a_missing_one_the_oldest() {
        assert_eq!(
            Version::of(br#"{"cniVersion":"2.0.0"}"#).unwrap_err().code,
            1
        );
        assert_eq!(Version::of(b"{}").unwrap(), Version::V0_1_0);
        for version in Version::ALL {
            let input = format!(r#"{{"cniVersion":"{}"}}"#, version.as_str());
            assert_eq!(Version::of(input.as_bytes()).unwrap(), version);
        }
    }

    #[test]
    fn a_verb_is_refused_in_versions_older_than_itself() {
        for version in Version::ALL {
            assert!(version.allows(Verb::Add).is_ok() && version.allows(Verb::Del).is_ok());
            assert_eq!(
                version.allows(Verb::Check).is_ok(),
                version >= Version::V0_4_0
            );
            assert_eq!(version.allows(Verb::Gc).is_ok(), version == Version::V1_1_0);
            assert_eq!(
                version.allows(Verb::Status).is_ok(),
                version == Version::V1_1_0
            );
        }
    }
}
