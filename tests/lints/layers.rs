//! Imports between the feature directories of a crate point down. `architecture.rs` checks the same
//! between crates.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use regex::Regex;

/// The top-level modules of each crate that is divided by feature, lowest first. A module may
/// import only those before it.
const LAYERS: [(&str, &str); 4] = [
    (
        "router/src",
        "io config api reconcile peers containers policy vip routes entries status store discovery \
         node daemon",
    ),
    (
        "fastpath/src",
        "MacAddr error problem checksum uplink names pipeline marking ruleset tracked io routing \
         drops multicast vxlan link native nat vip subnets policy firewall host kernel",
    ),
    (
        "cni/docker/src",
        "ids pool health link routing messages networks dns sandbox members predecessors listed \
         inspected driver io main",
    ),
    (
        "cni/docker/src/io",
        "sys engine netlink netns store docker interface further routing gateway resolver sandbox \
         host members heartbeat reconcile server",
    ),
];

/// Returns the Rust files below a directory.
fn files(directory: &Path) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            found.extend(files(&path)?);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            found.push(path);
        }
    }
    Ok(found)
}

/// Returns the items of the crate root that a file names. Its module is `depth` levels below the
/// root.
fn root_items(text: &str, depth: usize) -> Result<Vec<String>> {
    // An inline test module is one level deeper than its file.
    let (code, tests) = text.split_once("\nmod tests {").unwrap_or((text, ""));
    let (mut items, token) = (Vec::new(), Regex::new(r"\w+|[{},*]")?);
    for (text, depth) in [(code, depth), (tests, depth + 1)] {
        let code: Vec<&str> = text
            .lines()
            .filter(|line| !line.trim_start().starts_with("//"))
            .collect();
        let code = code.join("\n");
        for root in Regex::new(&format!(r"\b(crate::|(super::){{{depth}}})"))?.find_iter(&code) {
            let (mut nesting, mut starts_path) = (0, true);
            for token in token
                .find_iter(&code[root.end()..])
                .map(|token| token.as_str())
            {
                match token {
                    "{" => nesting += 1,
                    "}" => nesting -= 1,
                    "," => starts_path = nesting == 1,
                    name if std::mem::take(&mut starts_path) => items.push(name.to_owned()),
                    _ => {}
                }
                if nesting == 0 {
                    break;
                }
            }
        }
    }
    Ok(items)
}

#[test]
fn features_import_only_those_below_them() -> Result<()> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .context("the crate is in the workspace")?;
    let mut violations = Vec::new();
    for (directory, order) in LAYERS {
        let order: Vec<&str> = order.split(' ').collect();
        let rank = |module: &str| order.iter().position(|known| *known == module);
        for file in files(&root.join(directory))? {
            let path = file.strip_prefix(root.join(directory))?.with_extension("");
            let module = path
                .iter()
                .next()
                .context("an empty path")?
                .to_string_lossy();
            if module == "lib" {
                continue;
            }
            let own =
                rank(&module).with_context(|| format!("add {directory}/{module} to LAYERS"))?;
            let depth = path.iter().count();
            let mut text = std::fs::read_to_string(&file)?;
            // Within a directory of a crate, only the imports of its own modules count.
            if let Some((_, own)) = directory.split_once("/src/") {
                let root = "super::".repeat(depth);
                text = text
                    .replace(&format!("crate::{own}::"), &root)
                    .replace("crate::", "");
            }
            for item in root_items(&text, depth)? {
                // An item that the root re-exports has no rank: it would hide where the import
                // points.
                if rank(&item).is_none_or(|imported| imported > own) {
                    violations.push(format!("{directory}/{}.rs imports {item}", path.display()));
                }
            }
        }
    }
    ensure!(
        violations.is_empty(),
        "imports that do not point down:\n  {}",
        violations.join("\n  ")
    );
    Ok(())
}

#[test]
fn every_form_of_import_is_found() -> Result<()> {
    let text = "use crate::a::{X, Y};\n\
         use crate::{\n    b::{Z, w},\n    c,\n\
         };\n\
         use super::sibling;\n\
         use super::super::d::V;\n\
         /// [`crate::documented`]\n\
         pub(crate) fn f() { crate::e::g() }\n\
         mod tests {\n    use super::super::sibling;\n\
         }\n";
    assert_eq!(root_items(text, 2)?, ["a", "b", "c", "d", "e"]);
    Ok(())
}
