//! Output that needs several hosts is covered by the golden files in `tests/transcripts`.

use super::*;
use crate::status::text::tests::status;

#[test]
fn numbers_are_short() {
    let shown = [0, 999, 1_000, 1_234, 12_345, 999_999, 1_000_000, 5_600_000_000, u64::MAX].map(bytes);
    assert_eq!(
        shown,
        ["0 B", "999 B", "1.0 kB", "1.2 kB", "12 kB", "999 kB", "1.0 MB", "5.6 GB", "18446 PB"]
    );
    let shown = [0, 59, 60, 3_599, 3_600, 100_000, 200_000].map(duration);
    assert_eq!(shown, ["0 s", "59 s", "1 min", "59 min", "1 h", "27 h", "2 days"]);
}

#[test]
fn the_headline_is_coloured() {
    let mut status = status();
    assert!(
        headline(&status).starts_with("\x1b[1m\x1b[32mhost1 is healthy\x1b[0m"),
        "{:?}",
        headline(&status)
    );
    status.problems = vec![weft_api::Problem::error(weft_api::Code::VipInUse, "bridge", "gone", "wait")];
    assert!(headline(&status).contains("\x1b[31mhost1 has 1 problem"), "{:?}", headline(&status));
}
