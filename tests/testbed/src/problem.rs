//! The check of a problem that a unit test has provoked without a router.

use weft_api::{Code, Problem};

/// Returns the problem that a function has found.
///
/// # Panics
/// If there is none, if it has another code, or if it has commands although its code is not marked
/// so. Then no test would run them.
#[track_caller]
pub fn assert_problem(found: Option<Problem>, code: Code) -> Problem {
    assert_eq!(found.as_ref().map(|problem| problem.code), Some(code));
    let problem = found.expect("it has a code");
    let is_marked = code.has_commands() || problem.remedy.commands.is_empty();
    assert!(is_marked, "mark its code: {problem:?}");
    problem
}
