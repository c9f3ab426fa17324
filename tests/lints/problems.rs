//! Every problem code has a test that provokes it, and every code with commands a test that runs
//! them.

use std::path::Path;

use anyhow::{Result, ensure};
use weft_api::Code;

/// The functions that count as a test of a code, and the only files that may define them. Each
/// there fails unless the product reports the code.
const CHECKS: [&str; 3] = ["wait_problem", "assert_problem", "follow_remedy"];
const DEFINED_IN: [&str; 6] = [
    "router/cli/src/tests.rs",
    "router/src/node/tests.rs",
    "router/src/reconcile/io/host.rs",
    "tests/suites/e2e/setup.rs",
    "tests/support/problems.rs",
    "tests/testbed/src/problem.rs",
];

/// Appends the text of all Rust files in a directory, without comments and white space.
fn read_sources(directory: &Path, text: &mut String) -> Result<()> {
    for entry in std::fs::read_dir(directory)? {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if path.is_dir() && name != "target" && !name.starts_with('.') {
            read_sources(&path, text)?;
        } else if name.ends_with(".rs") && !path.ends_with(file!()) {
            let source = std::fs::read_to_string(&path)?;
            ensure!(
                !defines_check(&source) || DEFINED_IN.iter().any(|file| path.ends_with(file)),
                "{} defines one of {CHECKS:?}; use weft_testbed::assert_problem",
                path.display()
            );
            let code = source
                .lines()
                .filter(|line| !line.trim_start().starts_with("//"));
            text.extend(code.flat_map(str::split_whitespace));
        }
    }
    Ok(())
}

fn defines_check(source: &str) -> bool {
    let mut names = source.split("fn ").skip(1);
    names.any(|rest| CHECKS.contains(&rest.split(['(', '<']).next().unwrap_or_default()))
}

/// Whether a statement passes the code to this function, and does not make the problem itself.
fn is_passed(sources: &str, function: &str, code: Code) -> bool {
    let start = format!("{function}(");
    let mut calls = sources
        .split(&start)
        .skip(1)
        .filter_map(|rest| rest.split(';').next())
        .filter(|call| !call.contains("Problem::"));
    calls.any(|call| {
        [')', ',']
            .iter()
            .any(|end| call.contains(&format!("Code::{code:?}{end}")))
    })
}

#[test]
fn a_check_that_cannot_fail_does_not_count() {
    assert!(defines_check("fn assert_problem<T>(_: T, _: Code) {}"));
    assert!(!defines_check("fn wait_problems() { wait_problem(host) }"));
    let counts = |source| is_passed(source, "assert_problem", Code::ClockUnset);
    assert!(counts("assert_problem(check(),Code::ClockUnset);"));
    assert!(!counts("assert_problem(check(),code);(Code::ClockUnset)"));
    assert!(!counts("assert_problem(Problem::error(Code::ClockUnset,"));
}

#[test]
fn every_code_is_provoked_and_every_command_is_run() -> Result<()> {
    let mut sources = String::new();
    read_sources(
        &Path::new(env!("CARGO_MANIFEST_DIR")).join(".."),
        &mut sources,
    )?;
    let is_tested = |code: Code| {
        let is_provoked = ["wait_problem", "assert_problem"]
            .iter()
            .any(|one| is_passed(&sources, one, code));
        is_passed(&sources, "follow_remedy", code) || is_provoked && !code.has_commands()
    };
    let untested: Vec<_> = Code::ALL.iter().filter(|code| !is_tested(**code)).collect();
    ensure!(
        untested.is_empty(),
        "these codes lack a test; see tests/support/problems.rs: {untested:?}"
    );
    Ok(())
}
