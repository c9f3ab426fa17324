//! The rate of a link, in the notation of `tc`.

use std::{fmt, str::FromStr, time::Duration};

const UNITS: [(&str, u64); 3] = [("gbit", 1_000_000_000), ("mbit", 1_000_000), ("kbit", 1000)];
const RANGE: std::ops::RangeInclusive<u64> = 100_000..=100_000_000_000;

/// A rate from 100 kbit/s to 100 Gbit/s, written as `20mbit`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rate(u64);

/// The error for a text that is not a [`Rate`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected a whole number with kbit, mbit or gbit, from 100kbit to 100gbit, such as 20mbit")]
pub struct InvalidRate;

impl Rate {
    /// Returns the rate of this many bit/s; `None` if it is out of range.
    pub fn from_bits_per_second(bits: u64) -> Option<Self> {
        RANGE.contains(&bits).then_some(Self(bits))
    }

    /// Returns the rate in bit/s.
    pub fn bits_per_second(self) -> u64 {
        self.0
    }

    /// Returns this many thousandths of the rate, but no less than the lowest rate and no more than
    /// the whole.
    pub(crate) fn part(self, thousandths: u16) -> Self {
        Self((self.0 * u64::from(thousandths) / 1000).clamp(*RANGE.start(), self.0))
    }

    /// Returns the rate of `bytes` in `time`, rounded down to two significant digits; `None` if it
    /// is out of range.
    pub(crate) fn of(bytes: u64, time: Duration) -> Option<Self> {
        let bits =
            u64::try_from((u128::from(bytes) * 8_000_000).checked_div(time.as_micros())?).ok()?;
        let step = 10_u64.pow(bits.checked_ilog10()?.saturating_sub(1));
        RANGE.contains(&bits).then_some(Self(bits / step * step))
    }

    pub(crate) fn bytes_per_second(self) -> usize {
        usize::try_from(self.0 / 8).unwrap_or(usize::MAX)
    }
}

impl FromStr for Rate {
    type Err = InvalidRate;

    fn from_str(text: &str) -> Result<Self, InvalidRate> {
        let text = text.to_ascii_lowercase();
        let bits = |(unit, size): (&str, u64)| {
            text.strip_suffix(unit)?
                .parse::<u64>()
                .ok()?
                .checked_mul(size)
        };
        UNITS
            .into_iter()
            .find_map(bits)
            .and_then(Self::from_bits_per_second)
            .ok_or(InvalidRate)
    }
}

impl fmt::Display for Rate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (unit, size) = UNITS
            .into_iter()
            .find(|(_, size)| self.0.is_multiple_of(*size))
            .unwrap_or(UNITS[2]);
        write!(f, "{}{unit}", self.0 / size)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_needs_a_unit_and_is_shown_in_the_largest_that_fits() {
        let shown = |text: &str| text.parse::<Rate>().ok().map(|rate| rate.to_string());
        assert_eq!(shown("20Mbit").unwrap(), "20mbit");
        assert_eq!(shown("1500kbit").unwrap(), "1500kbit");
        assert_eq!(shown("1000mbit").unwrap(), "1gbit");
        for text in [
            "20",
            "20mb",
            "0mbit",
            "-1mbit",
            "99kbit",
            "99999999999999gbit",
        ] {
            assert_eq!(shown(text), None, "{text}");
        }
    }
}
