//! What the baseline's own pages tell a user to type must work with this build.

#[path = "../suites/e2e/guide/page.rs"]
mod page;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use regex::Regex;
use weft_tests::{Machine, scenario};

use crate::builds::Builds;

/// Returns the source of the baseline, which `baseline.sh` puts beside its binaries.
fn source(builds: &Builds) -> PathBuf {
    builds.running.plugins.with_file_name("source")
}

fn read_pages(source: &Path) -> Result<Vec<String>> {
    let mut pages = vec![fs::read_to_string(source.join("README.md"))?];
    for directory in ["docs", "docs/reference"] {
        for entry in fs::read_dir(source.join(directory))? {
            let path = entry?.path();
            if path.extension().is_some_and(|ending| ending == "md") {
                pages.push(fs::read_to_string(path)?);
            }
        }
    }
    Ok(pages)
}

/// Returns the arguments of all that looks like a call of `weft`, in a block or in the text.
fn calls(pages: &[String]) -> Result<BTreeSet<Vec<String>>> {
    let call = Regex::new(r"\bweft((?: +[\w@:/.,=-]+)+)")?;
    let found = pages.iter().flat_map(|page| call.captures_iter(page));
    let words = found.map(|call| call[1].split_whitespace().map(str::to_owned).collect());
    // After `--`, `--help` would be an argument, and the command would run.
    let is_harmless = |words: &Vec<String>| words.iter().all(|word| word != "--");
    Ok(words.filter(is_harmless).collect())
}

/// The baseline is the oracle: its parser tells a command from a sentence.
#[test]
fn every_documented_command_line_and_every_flag_is_still_accepted() -> Result<()> {
    scenario(|fabric| {
        let builds = Builds::find(fabric)?;
        let host = fabric.host("host1")?;
        let help = |weft: &Path, words: &[String]| {
            let arguments = Vec::from_iter(words.iter().map(String::as_str).chain(["--help"]));
            let outcome = host.weft_from(weft, &arguments)?;
            anyhow::Ok((outcome.code == 0).then_some(outcome.stdout))
        };
        let flag = Regex::new(r"(?m)^ +(?:(-\w), )?(--[\w-]+)")?;
        let flags = |help: &str| -> BTreeSet<String> {
            let lines = flag.captures_iter(help);
            let found = lines.flat_map(|line| [line.get(1), line.get(2)]).flatten();
            found.map(|flag| flag.as_str().to_owned()).collect()
        };

        let mut count = 0;
        let mut broken = Vec::new();
        for words in calls(&read_pages(&source(&builds))?)? {
            let Some(before) = help(&builds.running.weft, &words)? else {
                continue;
            };
            count += 1;
            let line = words.join(" ");
            match help(&builds.other.weft, &words)? {
                Some(now) => {
                    let lost = &flags(&before) - &flags(&now);
                    broken.extend(lost.iter().map(|flag| format!("weft {line} {flag}")));
                }
                None => broken.push(format!("weft {line}")),
            }
        }
        ensure!(
            broken.is_empty() && count > 100,
            "of {count} command lines, these are refused now: {broken:#?}"
        );
        Ok(())
    })
}

#[test]
fn the_guides_of_the_baseline_work_with_this_build_and_print_what_they_show() -> Result<()> {
    let guides: [&[(&str, &str)]; 2] = [
        &[("docs/installation.md", "## Set up a cluster")],
        &[
            ("README.md", "### Linux hosts"),
            ("docs/hosts.md", "## Promote or demote a host"),
            ("docs/hosts.md", "## Remove a host"),
        ],
    ];
    for sections in guides {
        scenario(|fabric| {
            let source = source(&Builds::find(fabric)?);
            let machines = Machine::several(fabric, 3)?;
            for machine in &machines {
                // An archive that holds a link is quick to make.
                machine.shell(
                    "set -e; mkdir /run/weft-0; ln -s $PWD/weft /run/weft-0
                    tar -C /run -czf /root/weft-0.tar.gz weft-0",
                )?;
            }
            for (page, heading) in sections {
                // It removes a third host, which the quick start does not have.
                if *heading == "## Remove a host" {
                    machines[2].shell("ssh host1 weft token | ./weft join -")?;
                }
                let path = source.join(page);
                let steps = page::section(path.to_str().context("not UTF-8")?, heading)?;
                steps.iter().try_for_each(|step| step.follow(&machines))?;
            }
            Ok(())
        })?;
    }
    Ok(())
}
