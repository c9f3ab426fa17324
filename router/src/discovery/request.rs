//! Parses the requests of Docker's Engine API that the discovery socket answers, and refuses all
//! others. See <https://docs.docker.com/reference/api/engine/>.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use super::filters::{ContainerFilter, EventFilter, NetworkFilter};

/// The minor number of a version of the API, whose major number is 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Version(pub(super) u32);

impl Version {
    pub(super) const OLDEST: Self = Self(24);
    pub(super) const NEWEST: Self = Self(52);

    /// Splits a path such as `/v1.44/events`. One without a version means the newest.
    fn split(path: &str) -> Result<(Self, &str), RequestError> {
        let number = |text: &str| text.parse::<u32>().ok();
        let split = path.strip_prefix("/v").and_then(|rest| {
            let (version, rest) = rest.split_at(rest.find('/')?);
            let (major, minor) = version.split_once('.')?;
            Some((version, (number(major)?, number(minor)?), rest))
        });
        let Some((text, numbers, rest)) = split else {
            return Ok((Self::NEWEST, path));
        };
        // Clients recognise both messages by Docker's words.
        if numbers > (1, Self::NEWEST.0) {
            return Err(RequestError::Invalid(format!(
                "client version {text} is too new. Maximum supported API version is {}",
                Self::NEWEST
            )));
        }
        if numbers < (1, Self::OLDEST.0) {
            return Err(RequestError::Invalid(format!(
                "client version {text} is too old. Minimum supported API version is {}",
                Self::OLDEST
            )));
        }
        Ok((Self(numbers.1), rest))
    }
}

impl fmt::Display for Version {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "1.{}", self.0)
    }
}

/// Why a request gets no answer.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum RequestError {
    /// A parameter is wrong.
    #[error("{0}")]
    Invalid(String),
    /// The object does not exist.
    #[error("{0}")]
    NotFound(String),
    /// Docker may have this call, but the socket does not.
    #[error(
        "Weft's discovery socket is read-only, and answers only GET of /_ping, /version, \
         /containers/json, /containers/ID/json, /networks and /events; use the Docker socket of \
         the container's host for anything else"
    )]
    Unsupported,
    /// A list could be incomplete.
    #[error(
        "Weft's router is starting or stopping, or has not found its cluster; try again, and see \
         `weft status` if this lasts"
    )]
    Unavailable,
}

/// A request that the socket answers.
#[derive(Debug)]
pub(super) enum Request {
    Ping,
    Version,
    Containers {
        filter: Box<ContainerFilter>,
        limit: usize,
    },
    /// One container, by its ID, the start of that, or its name.
    Container(String),
    Networks(NetworkFilter),
    /// One network, in the same forms.
    Network(String),
    /// The times count from the Unix epoch.
    Events {
        filter: EventFilter,
        since: Option<Duration>,
        until: Option<Duration>,
    },
}

impl Request {
    /// Parses a request with these decoded query parameters. As in Docker, unknown parameters have
    /// no effect. Nor has `all`, because only running containers are known.
    pub(super) fn parse(
        method: &str,
        path: &str,
        parameters: &BTreeMap<String, String>,
    ) -> Result<(Version, Self), RequestError> {
        let (version, path) = Version::split(path)?;
        let get = |key: &str| parameters.get(key).map_or("", String::as_str);
        let segments = Vec::from_iter(path.split('/').skip(1));
        let request = match (method, &segments[..]) {
            ("GET" | "HEAD", ["_ping"]) => Self::Ping,
            ("GET", ["version"]) => Self::Version,
            ("GET", ["containers", ..]) if is_true(get("size")) => {
                let text = "the sizes of containers are unknown to Weft; leave `size` out";
                return Err(RequestError::Invalid(text.to_owned()));
            }
            ("GET", ["containers", "json"]) => Self::Containers {
                filter: Box::new(ContainerFilter::parse(get("filters"))?),
                limit: limit(get("limit"))?,
            },
            // The names that the list shows start with a slash.
            ("GET", ["containers", name, "json"] | ["containers", "", name, "json"])
                if !name.is_empty() =>
            {
                Self::Container((*name).to_owned())
            }
            ("GET", ["networks"] | ["networks", ""]) => {
                Self::Networks(NetworkFilter::parse(get("filters"))?)
            }
            ("GET", ["networks", name]) => Self::Network((*name).to_owned()),
            ("GET", ["events"]) => {
                let since = timestamp("since", get("since"))?;
                let until = timestamp("until", get("until"))?;
                if until.is_some() && since > until {
                    let text = "`since` must not be after `until`";
                    return Err(RequestError::Invalid(text.to_owned()));
                }
                Self::Events {
                    filter: EventFilter::parse(get("filters"))?,
                    since,
                    until,
                }
            }
            _ => return Err(RequestError::Unsupported),
        };
        Ok((version, request))
    }
}

fn is_true(text: &str) -> bool {
    let text = text.trim().to_ascii_lowercase();
    !matches!(text.as_str(), "" | "0" | "no" | "false" | "none")
}

/// Parses the most containers to list. Zero and negative numbers mean all.
fn limit(text: &str) -> Result<usize, RequestError> {
    if text.is_empty() {
        return Ok(usize::MAX);
    }
    let number: i64 = text
        .parse()
        .map_err(|_| RequestError::Invalid(format!("invalid limit {text:?}: give a number")))?;
    let positive = usize::try_from(number).ok().filter(|number| *number > 0);
    Ok(positive.unwrap_or(usize::MAX))
}

/// Parses `SECONDS[.FRACTION]`.
fn timestamp(key: &str, text: &str) -> Result<Option<Duration>, RequestError> {
    if text.is_empty() {
        return Ok(None);
    }
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
    let seconds = seconds.parse::<u32>();
    let nanoseconds = format!("{fraction:0<9.9}").parse();
    match (seconds, nanoseconds) {
        (Ok(seconds), Ok(nanoseconds)) => Ok(Some(Duration::new(seconds.into(), nanoseconds))),
        _ => Err(RequestError::Invalid(format!(
            "invalid {key} {text:?}: give the seconds since 1970"
        ))),
    }
}
