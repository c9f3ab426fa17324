//! What scripts, other versions of the clients and other versions of the router rely on. The files
//! in `tests/golden` pin it: a later version may add to it, but may not remove or rename anything.

mod api;
pub(crate) mod json;
mod kernel;

use std::fs;
use std::path::Path;

use anyhow::{Result, ensure};

/// Returns the name and the text of each file in this directory of every version.
fn files(area: &str) -> Result<Vec<(String, String)>> {
    let mut files = Vec::new();
    for version in fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("golden"))? {
        let directory = version?.path().join(area);
        if directory.is_dir() {
            for file in fs::read_dir(directory)? {
                let file = file?;
                files.push((
                    file.file_name().to_string_lossy().into_owned(),
                    fs::read_to_string(file.path())?,
                ));
            }
        }
    }
    Ok(files)
}

/// Returns the lines of the file with this name in every version.
fn lines(area: &str, name: &str) -> Result<Vec<String>> {
    let texts = files(area)?
        .into_iter()
        .filter(|(file, _)| file.ends_with(name));
    let lines: Vec<_> = texts
        .flat_map(|(_, text)| Vec::from_iter(text.lines().map(str::to_owned)))
        .collect();
    ensure!(!lines.is_empty(), "{area}/{name} is missing");
    Ok(lines)
}
