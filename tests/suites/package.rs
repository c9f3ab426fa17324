//! The contents and consistency of the Debian package, built from the binaries under test. Also
//! checks the links in the guides, and the problem codes that they explain.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use weft_tests::{command, host};

const LIMIT: Duration = Duration::from_secs(120);

fn root() -> PathBuf {
    PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
}

fn run(program: &str, arguments: &[&str]) -> Result<String> {
    command::run(Command::new(program).args(arguments), "", LIMIT)?.success(program)
}

/// A package that was built and unpacked. Dropping it deletes the directory.
struct Unpacked(PathBuf);

impl Unpacked {
    fn new() -> Result<Self> {
        let dir = std::env::temp_dir().join(format!("weft-package-{}", std::process::id()));
        let unpacked = Self(dir);
        let mut build = Command::new(root().join("packages/build.sh"));
        build
            .arg(&unpacked.0)
            .env("PROGRAMS", host::binary()?.parent().context("a directory")?);
        build.env("DPKG_DEB_COMPRESSOR_TYPE", "none");
        command::run(&mut build, "", LIMIT)?.success("packages/build.sh")?;
        let entries = std::fs::read_dir(&unpacked.0)?.collect::<Result<Vec<_>, _>>()?;
        let [package] = entries.as_slice() else {
            anyhow::bail!("not one package: {entries:?}")
        };
        let (package, tree) = (package.path(), unpacked.path("tree"));
        run(
            "dpkg-deb",
            &[
                "--raw-extract",
                &package.to_string_lossy(),
                &tree.to_string_lossy(),
            ],
        )?;
        Ok(unpacked)
    }

    fn path(&self, path: &str) -> PathBuf {
        self.0.join(path)
    }

    fn read(&self, path: &str) -> Result<String> {
        std::fs::read_to_string(self.path("tree").join(path)).with_context(|| path.to_owned())
    }
}

impl Drop for Unpacked {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// All files below a directory, except the documents and the man pages of subcommands.
fn files(dir: &Path, below: &str, found: &mut BTreeSet<String>) -> Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        let name = format!("{below}{}", entry.file_name().to_string_lossy());
        if entry.file_type()?.is_dir() {
            files(&entry.path(), &format!("{name}/"), found)?;
        } else if !name.contains("/man1/weft-") && !name.contains("/doc/weft/") {
            found.insert(name);
        }
    }
    Ok(())
}

#[test]
fn the_package_has_everything_and_its_parts_fit_together() -> Result<()> {
    let package = Unpacked::new()?;
    let mut found = BTreeSet::new();
    files(&package.path("tree"), "", &mut found)?;
    let expected = [
        "DEBIAN/control",
        "DEBIAN/postinst",
        "DEBIAN/postrm",
        "DEBIAN/prerm",
        "lib/systemd/network/05-weft.link",
        "lib/systemd/network/05-weft.network",
        "lib/systemd/system/weft-docker.service",
        "lib/systemd/system/weft-guard.service",
        "lib/systemd/system/weft-names.service",
        "lib/systemd/system/weft-resolved.service",
        "lib/systemd/system/weft.service",
        "usr/bin/weft",
        "usr/bin/weft-connectivity",
        "usr/bin/weft-docker",
        "usr/bin/weft-net",
        "usr/lib/NetworkManager/conf.d/05-weft.conf",
        "usr/lib/firewalld/policies/to-weft.xml",
        "usr/lib/firewalld/zones/weft.xml",
        "usr/lib/sysusers.d/weft.conf",
        "usr/lib/tmpfiles.d/weft.conf",
        "usr/share/bash-completion/completions/weft",
        "usr/share/fish/vendor_completions.d/weft.fish",
        "usr/share/man/man1/weft.1.gz",
        "usr/share/zsh/vendor-completions/_weft",
    ];
    ensure!(
        found == expected.map(str::to_owned).into(),
        "the package has {found:#?}"
    );
    for document in [
        "copyright",
        "weft.cdx.json",
        "README.md",
        "docs/installation.md",
        "examples/daemonset/weft.yaml",
    ] {
        ensure!(
            !package
                .read(&format!("usr/share/doc/weft/{document}"))?
                .is_empty(),
            "{document} is empty"
        );
    }
    let control = package.read("DEBIAN/control")?;
    ensure!(
        control.contains("libpcap0.8") && control.contains("libc6 (>= "),
        "{control}"
    );
    for script in ["postinst", "prerm", "postrm"] {
        run(
            "sh",
            &[
                "-n",
                &package.path("tree/DEBIAN").join(script).to_string_lossy(),
            ],
        )?;
    }
    let manual = package.path("tree/usr/share/man/man1/weft-launch.1.gz");
    ensure!(run("gzip", &["-dc", &manual.to_string_lossy()])?.contains("trusted\\-subnets"));

    // Every setting that the file suggests exists.
    let settings = package.read("usr/share/doc/weft/examples/weft.toml")?;
    let proposed: Vec<&str> = settings
        .lines()
        .filter_map(|line| line.strip_prefix("# "))
        .filter(|line| line.contains(" = "))
        .collect();
    ensure!(proposed.len() >= 4, "{settings}");
    let file = package.path("weft.toml");
    std::fs::write(&file, proposed.join("\n"))?;
    let weft = package
        .path("tree/usr/bin/weft")
        .to_string_lossy()
        .into_owned();
    ensure!(run(&weft, &["--config", &file.to_string_lossy(), "version"])?.starts_with("weft "));
    ensure!(
        package
            .read("lib/systemd/system/weft.service")?
            .contains("\nExecStart=/usr/bin/weft launch --service\n")
    );
    Ok(())
}

#[test]
fn the_troubleshooting_guide_is_ordered_by_the_problem_codes() -> Result<()> {
    let page = std::fs::read_to_string(root().join("docs/troubleshooting.md"))?;
    // A heading of several words quotes an error message, not a code.
    let headings = page
        .lines()
        .filter_map(|line| line.strip_prefix("### `")?.strip_suffix('`'));
    let code = |name: &str| {
        let found = weft_api::Code::ALL
            .iter()
            .find(|code| code.as_str() == name);
        found.with_context(|| format!("{name} is not a problem code"))
    };
    let codes = headings
        .filter(|name| !name.contains(' '))
        .map(code)
        .collect::<Result<Vec<_>>>()?;
    let misplaced = codes.windows(2).find(|pair| pair[0] >= pair[1]);
    ensure!(
        misplaced.is_none(),
        "these sections are not in the order of the codes: {misplaced:?}"
    );
    ensure!(
        codes.len() > 15,
        "the page explains only {} codes",
        codes.len()
    );
    Ok(())
}

#[test]
fn every_link_in_the_guides_points_to_a_file() -> Result<()> {
    let pages = std::fs::read_dir(root().join("docs"))?
        .map(|entry| Ok(entry?.path()))
        .collect::<Result<Vec<_>>>()?;
    let (mut count, mut broken) = (0, Vec::new());
    let pages = pages
        .into_iter()
        .filter(|page| page.extension().is_some_and(|ending| ending == "md"));
    for page in pages.chain([root().join("README.md")]) {
        let text = std::fs::read_to_string(&page)?;
        let dir = page.parent().context("a directory")?;
        for target in text
            .split("](")
            .skip(1)
            .filter_map(|rest| rest.split(')').next())
        {
            let (file, heading) = target.split_once('#').unwrap_or((target, ""));
            if target.contains("://") {
                continue;
            }
            count += 1;
            let linked = if file.is_empty() {
                page.clone()
            } else {
                dir.join(file)
            };
            let anchor = |line: &str| {
                let words = line
                    .trim_start_matches('#')
                    .trim()
                    .to_lowercase()
                    .replace(' ', "-");
                words
                    .chars()
                    .filter(|c| c.is_alphanumeric() || *c == '-')
                    .collect::<String>()
                    == heading
            };
            let has_heading = || {
                let text = std::fs::read_to_string(&linked).unwrap_or_default();
                text.lines()
                    .any(|line| line.starts_with('#') && anchor(line))
            };
            if !linked.exists() || !heading.is_empty() && !has_heading() {
                broken.push(format!("{}: {target}", page.display()));
            }
        }
    }
    ensure!(
        broken.is_empty() && count > 15,
        "{count} links, of which these lead nowhere: {broken:#?}"
    );
    Ok(())
}
