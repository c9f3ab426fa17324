//! Every problem code has a test that provokes it, and every code with commands a test that runs
//! them.

use std::path::Path;

use anyhow::{Result, ensure};
use weft_api::Code;

/// Appends the text of all Rust files in a directory, without comments and white space.
fn read_sources(directory: &Path, text: &mut String) -> Result<()> {
    for entry in std::fs::read_dir(directory)? {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if path.is_dir() && name != "target" && !name.starts_with('.') {
            read_sources(&path, text)?;
        } else if name.ends_with(".rs") {
            let source = std::fs::read_to_string(&path)?;
            let code = source
                .lines()
                .filter(|line| !line.trim_start().starts_with("//"));
            text.extend(code.flat_map(str::split_whitespace));
        }
    }
    Ok(())
}

/// Whether a statement passes the code to this function.
fn is_passed(sources: &str, function: &str, code: Code) -> bool {
    let start = format!("{function}(");
    let mut calls = sources
        .split(&start)
        .skip(1)
        .filter_map(|rest| rest.split(';').next());
    calls.any(|call| {
        [')', ',']
            .iter()
            .any(|end| call.contains(&format!("Code::{code:?}{end}")))
    })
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
