//! Project rules that the compiler cannot check: dependencies between crates, where I/O is allowed,
//! and the tests that the threat model names.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use cargo_metadata::{CargoOpt, Metadata, MetadataCommand};
use regex::Regex;

pub(crate) fn root() -> Result<&'static Path> {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .context("the crate stands in the workspace")
}

fn metadata() -> Result<Metadata> {
    let manifest = root()?.join("Cargo.toml");
    let mut command = MetadataCommand::new();
    // Only the dependencies for this platform have been downloaded.
    let platform = format!("{}-unknown-linux-gnu", std::env::consts::ARCH);
    let options = ["--offline", "--locked", "--filter-platform", &platform]
        .map(str::to_owned)
        .to_vec();
    Ok(command
        .manifest_path(manifest)
        .features(CargoOpt::AllFeatures)
        .other_options(options)
        .exec()?)
}

/// A source file: its path relative to the repository root, and its text.
struct Source {
    path: String,
    text: String,
}

impl Source {
    /// The numbered lines that run in the product: without comments, and without the items that
    /// `#[cfg(test)]` marks.
    fn product_lines(&self) -> Vec<(usize, &str)> {
        let indent = |line: &str| line.len() - line.trim_start().len();
        let mut lines = (1..)
            .zip(self.text.lines())
            .filter(|(_, line)| !line.trim_start().starts_with("//"));
        let mut product = Vec::new();
        while let Some((number, line)) = lines.next() {
            if line.trim() == "#[cfg(test)]" {
                // rustfmt ends an item at the indentation of its attributes.
                lines.find(|(_, next)| {
                    indent(next) == indent(line) && next.ends_with([';', ',', '}'])
                });
            } else {
                product.push((number, line.trim_start()));
            }
        }
        product
    }

    /// Whether this file may touch the operating system: `io/`, the composition roots, and the
    /// blocking client.
    fn is_shell(&self) -> bool {
        let dir = ["/io/", "/cli/", "/daemon/"]
            .iter()
            .any(|dir| self.path.contains(dir));
        let root = ["/main.rs", "/daemon.rs", "/io.rs"]
            .iter()
            .any(|name| self.path.ends_with(name));
        let client = self.path.starts_with("router/api/src/");
        dir || root || client
    }
}

pub(crate) fn collect(dir: &Path, wanted: &str, found: &mut Vec<PathBuf>) -> Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        let name = path
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned();
        if path.is_dir() && name != "target" && !name.starts_with('.') {
            collect(&path, wanted, found)?;
        } else if path
            .extension()
            .is_some_and(|extension| extension == wanted)
        {
            found.push(path);
        }
    }
    Ok(())
}

fn sources() -> Result<Vec<Source>> {
    let root = root()?;
    let mut paths = Vec::new();
    collect(root, "rs", &mut paths)?;
    paths.sort();
    ensure!(
        paths.len() > 20,
        "only {} source files: looking in the wrong place",
        paths.len()
    );
    let read = |path: PathBuf| {
        let text = std::fs::read_to_string(&path)?;
        Ok(Source {
            path: path.strip_prefix(root)?.to_string_lossy().into_owned(),
            text,
        })
    };
    paths.into_iter().map(read).collect()
}

/// The sources of every workspace member outside `tests/` and `examples/`, without their test
/// files.
fn product_sources() -> Result<Vec<Source>> {
    let metadata = metadata()?;
    let mut directories = Vec::new();
    for package in metadata.workspace_packages() {
        let directory = package.manifest_path.with_file_name("src");
        directories.push(format!(
            "{}/",
            directory.strip_prefix(&metadata.workspace_root)?
        ));
    }
    directories.retain(|directory| {
        !directory.starts_with("tests/") && !directory.starts_with("examples/")
    });
    let mut sources = sources()?;
    sources
        .retain(|source| !source.path.ends_with("/tests.rs") && !source.path.contains("/tests/"));
    sources.retain(|source| {
        directories
            .iter()
            .any(|directory| source.path.starts_with(directory))
    });
    for directory in &directories {
        ensure!(
            sources
                .iter()
                .any(|source| source.path.starts_with(directory)),
            "no sources in {directory}"
        );
    }
    Ok(sources)
}

#[test]
fn only_the_items_marked_as_tests_are_exempt_from_the_rules() {
    let text = "\
        #[cfg(test)]\nmod tests;\nuse first;\n\
        impl Second {\n    #[cfg(test)]\n    fn probe() {\n        hidden();\n    }\
        \n    fn third() {}\n}\n\
        // A comment.\n#[cfg(test)]\n#[expect(lint)]\nmod more {\n    fn hidden() {}\n}\n\
        fn fourth() {}\n";
    let source = Source {
        path: String::new(),
        text: text.to_owned(),
    };
    let expected = [
        (3, "use first;"),
        (4, "impl Second {"),
        (9, "fn third() {}"),
        (10, "}"),
        (17, "fn fourth() {}"),
    ];
    assert_eq!(source.product_lines(), expected);
}

pub(crate) fn none(what: &str, offenders: &[String]) -> Result<()> {
    ensure!(
        offenders.is_empty(),
        "{what}:\n  {}",
        offenders.join("\n  ")
    );
    Ok(())
}

#[test]
fn plain_cargo_commands_select_every_product_crate() -> Result<()> {
    let metadata = metadata()?;
    let mut missing = Vec::new();
    for package in metadata.workspace_packages() {
        let path = package
            .manifest_path
            .strip_prefix(&metadata.workspace_root)?;
        let is_product = !path.starts_with("tests") && !path.starts_with("examples");
        if is_product && !metadata.workspace_default_members.contains(&package.id) {
            missing.push(path.to_string());
        }
    }
    none("not in default-members", &missing)
}

#[test]
fn crates_depend_only_on_the_allowed_crates() -> Result<()> {
    let allowed: BTreeMap<&str, &[&str]> = BTreeMap::from([
        ("weft-gossip", &[][..]),
        ("weft-nftables", &[]),
        ("weft-cache", &["weft-nftables", "weft-testbed"]),
        ("weft-policy", &[]),
        ("weft-mac", &[]),
        ("weft-problem", &[]),
        ("weft-program", &[]),
        ("weft-routing", &[]),
        ("weft-schema", &[]),
        (
            "weft-fastpath",
            &[
                "weft-mac",
                "weft-nftables",
                "weft-policy",
                "weft-problem",
                "weft-routing",
            ],
        ),
        ("weft-api", &["weft-policy", "weft-problem"]),
        ("weft-connectivity", &["weft-api", "weft-program"]),
        ("weft-ipam", &["weft-gossip", "weft-schema"]),
        ("weft-sleeve", &["weft-gossip", "weft-mac"]),
        ("weft-dns-message", &["weft-api"]),
        (
            "weft-dns",
            &["weft-api", "weft-dns-message", "weft-gossip", "weft-policy"],
        ),
        (
            "weft-router",
            &[
                "weft-api",
                "weft-cache",
                "weft-dns",
                "weft-fastpath",
                "weft-gossip",
                "weft-ipam",
                "weft-policy",
                "weft-schema",
                "weft-sleeve",
                "weft-testbed",
            ],
        ),
        (
            "weft-cli",
            &[
                "weft-api",
                "weft-docker",
                "weft-fastpath",
                "weft-gossip",
                "weft-policy",
                "weft-program",
                "weft-router",
                "weft-schema",
                "weft-sleeve",
                "weft-testbed",
            ],
        ),
        ("weft-cni", &["weft-api"]),
        (
            "weft-docker",
            &[
                "weft-api",
                "weft-dns-message",
                "weft-mac",
                "weft-nftables",
                "weft-program",
                "weft-routing",
            ],
        ),
        (
            "weft-kube",
            &["weft-api", "weft-policy", "weft-program", "weft-testbed"],
        ),
        (
            "weft-tests",
            &[
                "weft-gossip",
                "weft-fastpath",
                "weft-nftables",
                "weft-policy",
                "weft-api",
                "weft-router",
                "weft-dns",
                "weft-ipam",
                "weft-sleeve",
                "weft-kube",
                "weft-testbed",
            ],
        ),
        (
            "weft-bench",
            &["weft-api", "weft-policy", "weft-sleeve", "weft-tests"],
        ),
        (
            "weft-scale",
            &[
                "weft-api",
                "weft-gossip",
                "weft-mac",
                "weft-schema",
                "weft-sleeve",
                "weft-testbed",
            ],
        ),
        ("weft-testbed", &["weft-api"]),
        ("weft-examples", &["weft-testbed"]),
    ]);
    let metadata = metadata()?;
    let members = metadata.workspace_packages();
    let ours: Vec<String> = members
        .iter()
        .map(|package| package.name.to_string())
        .collect();
    ensure!(ours.len() >= 6, "the workspace has only {ours:?}");
    let mut wrong = Vec::new();
    for package in &members {
        let may = allowed
            .get(package.name.as_str())
            .with_context(|| format!("no rule for {}", package.name))?;
        let leans = package
            .dependencies
            .iter()
            .map(|dependency| dependency.name.clone());
        for on in leans.filter(|name| ours.contains(name) && *name != package.name.as_str()) {
            if !may.contains(&on.as_str()) {
                wrong.push(format!("{} → {on}", package.name));
            }
        }
        let unused = may
            .iter()
            .filter(|on| package.dependencies.iter().all(|one| one.name != **on));
        wrong.extend(unused.map(|on| format!("{} → {on} is allowed but not used", package.name)));
    }
    none("arrows that the architecture does not have", &wrong)
}

/// The dependencies of the workspace along these edges, each with its version and features.
fn dependencies(edges: &str) -> Result<Vec<String>> {
    let mut tree = std::process::Command::new(env!("CARGO"));
    tree.args([
        "tree",
        "--offline",
        "--workspace",
        "--prefix=none",
        "--format={p} {f}",
        "--edges",
        edges,
    ]);
    let output = tree.current_dir(root()?).output()?;
    ensure!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let text = String::from_utf8(output.stdout)?;
    let foreign = text
        .lines()
        .filter(|line| !line.starts_with("weft-") && !line.ends_with("(*)"));
    Ok(foreign.map(str::to_owned).collect())
}

#[test]
fn the_tests_compile_no_dependency_of_the_binaries_again() -> Result<()> {
    let of_tests = dependencies("normal,build,dev")?;
    let mut of_programs = dependencies("normal,build")?;
    ensure!(
        of_programs.len() > 50,
        "only {} dependencies",
        of_programs.len()
    );
    of_programs.retain(|line| !of_tests.contains(line));
    none(
        "tests add features to these crates; name those features in Cargo.toml",
        &of_programs,
    )
}

#[test]
fn the_client_library_brings_no_runtime() -> Result<()> {
    let metadata = metadata()?;
    let mut wrong = Vec::new();
    for package in metadata
        .workspace_packages()
        .iter()
        .filter(|package| ["weft-api", "weft-cni"].contains(&package.name.as_str()))
    {
        let heavy = package
            .dependencies
            .iter()
            .filter(|one| ["tokio", "axum", "hyper"].contains(&one.name.as_str()));
        wrong.extend(heavy.map(|one| format!("{} → {}", package.name, one.name)));
    }
    none("a runtime where none belongs", &wrong)
}

/// Whether a line contains a word, not counting longer words that begin with it: `.awaited` does
/// not match `.await`.
fn says(line: &str, word: &str) -> bool {
    let goes_on = |at: usize| line[at + word.len()..].starts_with(char::is_alphabetic);
    line.match_indices(word)
        .any(|(at, _)| !word.ends_with(char::is_alphabetic) || !goes_on(at))
}

#[test]
fn the_operating_system_is_touched_only_in_io_and_the_composition_roots() -> Result<()> {
    const FORBIDDEN: [&str; 18] = [
        "tokio::",
        "Instant::now",
        "SystemTime::now",
        "std::thread",
        "thread::spawn",
        "TcpStream",
        "TcpListener",
        "UdpSocket",
        "UnixStream",
        "std::fs",
        "async fn",
        ".await",
        "Mutex<",
        "RwLock<",
        "rand::rng()",
        "HashMap<",
        "HashSet<",
        "std::process::Command",
    ];
    let mut wrong = Vec::new();
    for source in product_sources()?
        .iter()
        .filter(|source| !source.is_shell())
    {
        for (number, line) in source.product_lines() {
            let found = FORBIDDEN.iter().filter(|word| says(line, word));
            wrong.extend(found.map(|word| format!("{}:{number}: {word}", source.path)));
        }
    }
    none("system calls, clocks and tokio belong in io/", &wrong)
}

/// A test that needs the whole machine must start first. Later, it would block all others until the
/// slowest running test ends.
#[test]
fn tests_that_need_the_whole_machine_come_first() -> Result<()> {
    let is_elsewhere = |path: &str| {
        path.starts_with("tests/suites/")
            && path.matches('/').count() > 2
            && !path.contains("/alone")
    };
    let needs_machine = |source: &Source| {
        source.text.contains("scenario_alone") || source.text.contains("scenarios_alone")
    };
    let wrong = sources()?
        .into_iter()
        .filter(|source| is_elsewhere(&source.path) && needs_machine(source));
    none(
        "move these tests to `alone.rs`",
        &wrong.map(|source| source.path).collect::<Vec<_>>(),
    )
}

#[test]
fn the_docker_plugin_is_confined_like_the_router() -> Result<()> {
    const CONFINING: [&str; 7] = [
        "Protect",
        "Private",
        "Restrict",
        "SystemCall",
        "NoNew",
        "Lock",
        "Memory",
    ];
    /// The plugin needs other values for these.
    const OWN: [&str; 3] = [
        "RestrictAddressFamilies=",
        "RestrictNamespaces=",
        "SystemCallFilter=@system-service",
    ];
    let router = std::fs::read_to_string(root()?.join("packages/weft.service"))?;
    let plugin = std::fs::read_to_string(root()?.join("packages/weft-docker.service"))?;
    let confining = router
        .lines()
        .filter(|line| CONFINING.iter().any(|start| line.starts_with(start)));
    let settings = confining.map(|line| {
        OWN.into_iter()
            .find(|key| line.starts_with(key))
            .unwrap_or(line)
    });
    let missing = settings.filter(|setting| !plugin.lines().any(|line| line.starts_with(setting)));
    none(
        "weft-docker.service lacks",
        &missing.map(str::to_owned).collect::<Vec<_>>(),
    )
}

/// The names of all `#[test]` functions, and of the shell functions in `tests/kubernetes`.
fn test_functions() -> Result<Vec<String>> {
    let rust =
        Regex::new(r"#\[(?:tokio::)?test\b.*\n(?:\s*#\[[^\]]*\]\n)*\s*(?:async )?fn (\w+)\(")?;
    let shell = Regex::new(r"(?m)^(\w+)\(\) \{")?;
    let mut names = Vec::new();
    for source in sources()? {
        names.extend(
            rust.captures_iter(&source.text)
                .map(|found| found[1].to_owned()),
        );
    }
    let mut scripts = Vec::new();
    collect(&root()?.join("tests/kubernetes"), "sh", &mut scripts)?;
    for script in scripts {
        let text = std::fs::read_to_string(script)?;
        names.extend(shell.captures_iter(&text).map(|found| found[1].to_owned()));
    }
    Ok(names)
}

/// A name may be shortened with `…`, if only one function begins that way.
#[test]
fn every_row_of_the_threat_model_names_a_test_function() -> Result<()> {
    let functions = test_functions()?;
    let root = root()?;
    let exists = |name: &str| match name.strip_suffix('…') {
        Some(start) => {
            functions
                .iter()
                .filter(|function| function.starts_with(start))
                .count()
                == 1
        }
        None => functions.iter().any(|function| function.as_str() == name),
    };
    let model = std::fs::read_to_string(root.join("tests/attacks.md"))?;
    let tables = model.split("\n\n").filter(|part| {
        part.lines()
            .next()
            .is_some_and(|top| top.ends_with("| Test |"))
    });
    let rows: Vec<&str> = tables.flat_map(|table| table.lines().skip(2)).collect();
    ensure!(
        rows.len() > 50,
        "only {} rows: the tables have another form",
        rows.len()
    );
    let lacks_test = |row: &&str| {
        let cell = row.rsplit('|').nth(1).unwrap_or_default();
        let names: Vec<&str> = cell.split('`').skip(1).step_by(2).collect();
        let promises_nothing = cell.trim() == "no promise";
        !promises_nothing && (names.is_empty() || !names.into_iter().all(exists))
    };
    none(
        "these rows name no test function, or a missing or ambiguous one",
        &rows
            .into_iter()
            .filter(lacks_test)
            .map(str::to_owned)
            .collect::<Vec<_>>(),
    )
}

/// With the tag of the previous version, a new manifest would start no rollout.
#[test]
fn the_manifests_and_the_chart_name_the_image_of_this_version() -> Result<()> {
    let tag = Regex::new(r#"(?m)(?:weft\.invalid/weft:|^appVersion: )([^"\s]+)"#)?;
    for name in ["weft.yaml", "uninstall.yaml", "Chart.yaml"] {
        let text = std::fs::read_to_string(root()?.join("examples/daemonset").join(name))?;
        let mut tags = Vec::from_iter(tag.captures_iter(&text).map(|found| found[1].to_owned()));
        tags.dedup();
        ensure!(tags == [env!("CARGO_PKG_VERSION")], "{name} has {tags:?}");
    }
    Ok(())
}
