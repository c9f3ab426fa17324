//! What rustfmt does not wrap fits its width too: Rust comments, shell scripts and Markdown prose.

use anyhow::Result;
use regex::Regex;

use crate::architecture::{collect, none, root};

const COLUMNS: usize = 100;
const SCRIPTS_WITHOUT_EXTENSION: [&str; 8] = [
    ".ci/run",
    "packages/postinst",
    "packages/postrm",
    "packages/prerm",
    "tests/kernels/init",
    "tests/stand-ins/docker",
    "tests/stand-ins/systemctl",
    "tests/stand-ins/weave",
];

/// Returns the numbers of the lines that are too wide and could be wrapped.
fn wide_lines(extension: &str, text: &str) -> Result<Vec<usize>> {
    let mut wide = Vec::new();
    let mut is_code_block = false;
    for (number, line) in (1..).zip(text.lines()) {
        let content = line.trim_start();
        if content.starts_with("```") {
            is_code_block = !is_code_block;
        }
        let is_checked = match extension {
            "rs" => content.starts_with("//"),
            "md" => !is_code_block && !content.starts_with('|'),
            _ => true,
        };
        if is_checked && line.chars().count() > COLUMNS && !is_lone_link(content)? {
            wide.push(number);
        }
    }
    Ok(wide)
}

/// Whether a line has only punctuation and one link: inline, as a definition, or as a bare URL.
fn is_lone_link(line: &str) -> Result<bool> {
    Ok(Regex::new(r"^\W*(\[[^\]]*\](\(|: )|https?://)\S+$")?.is_match(line))
}

#[test]
fn comments_scripts_and_prose_fit_the_width_of_the_code() -> Result<()> {
    let root = root()?;
    let mut paths = Vec::from(SCRIPTS_WITHOUT_EXTENSION.map(|script| root.join(script)));
    for extension in ["rs", "sh", "md"] {
        collect(root, extension, &mut paths)?;
    }
    // The reference is generated.
    paths.retain(|path| !path.starts_with(root.join("docs/reference")));

    let mut wide = Vec::new();
    for path in paths {
        let extension = path.extension().unwrap_or_default().to_string_lossy();
        for number in wide_lines(&extension, &std::fs::read_to_string(&path)?)? {
            wide.push(format!("{}:{number}", path.strip_prefix(root)?.display()));
        }
    }
    none(&format!("wrap these lines at {COLUMNS} columns"), &wide)
}

#[test]
fn tables_code_blocks_and_lone_links_may_be_wider() -> Result<()> {
    let long = "word ".repeat(COLUMNS);
    let text = format!("| {long}\n```\n{long}\n```\n- [{long}](page.md).\n{long}\n// {long}\n");
    assert_eq!(wide_lines("md", &text)?, [6, 7]);
    assert_eq!(wide_lines("rs", &text)?, [7]);
    assert_eq!(wide_lines("sh", &text)?, [1, 3, 6, 7]);
    Ok(())
}
