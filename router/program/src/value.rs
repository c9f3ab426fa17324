//! The parsers that flags, settings, variables, annotations and labels share.

use std::str::FromStr;
use std::time::Duration;

/// Parses a boolean, in any spelling of YAML 1.1, Python or Go.
///
/// # Errors
/// `text` is something else, or empty.
pub fn switch(text: &str) -> Result<bool, &'static str> {
    match text.trim().to_ascii_lowercase().as_str() {
        "1" | "true" | "yes" | "on" | "y" | "t" => Ok(true),
        "0" | "false" | "no" | "off" | "n" | "f" => Ok(false),
        _ => Err("expected true or false"),
    }
}

/// Splits a comma-separated list. Space around an item and empty items are dropped.
pub fn items(text: &str) -> impl Iterator<Item = &str> {
    text.split(',')
        .map(str::trim)
        .filter(|item| !item.is_empty())
}

/// Parses one item of a list that clap has split.
///
/// # Errors
/// Those of `T`.
pub fn item<T: FromStr>(text: &str) -> Result<T, T::Err> {
    text.trim().parse()
}

/// Parses a duration such as `500ms`, `10min` or `1h30m`. A bare number counts seconds.
///
/// # Errors
/// `text` is something else, or has the unit `M`, which is a month to some and a minute to others.
pub fn duration(text: &str) -> Result<Duration, &'static str> {
    let parsed = match text.parse() {
        Ok(seconds) => Some(Duration::from_secs(seconds)),
        Err(_) if text.contains('M') => None,
        Err(_) => humantime::parse_duration(text).ok(),
    };
    parsed.ok_or("expected a duration such as 500ms, 10s or 2m")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_switch_is_on_or_off() {
        for text in ["1", "true", "True", "YES", "on\r"] {
            assert_eq!(switch(text), Ok(true), "{text}");
        }
        for text in ["0", "False", " no", "off"] {
            assert_eq!(switch(text), Ok(false), "{text}");
        }
        for text in ["", "maybe", "2", " ", "true false"] {
            assert!(switch(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_duration_has_units_or_counts_seconds() {
        for (text, millis) in [
            ("0", 0),
            ("10", 10_000),
            ("500ms", 500),
            ("1.5s", 1_500),
            ("10 min", 600_000),
            ("1h30m", 5_400_000),
            ("7d", 604_800_000),
        ] {
            assert_eq!(duration(text), Ok(Duration::from_millis(millis)), "{text}");
        }
        for text in ["", "s", "-1s", "10M", "1,5h", "18446744073709551615m", "ü"] {
            assert!(duration(text).is_err(), "{text}");
        }
    }
}
