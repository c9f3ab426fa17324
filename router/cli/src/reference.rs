//! `weft reference`: generates the pages in `docs/reference` from the definitions that the binary
//! runs with.

mod host;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::Context as _;
use clap::{Arg, Command, ValueEnum};
use weft_api::{Code, DropReason};

use crate::config_file::CLI_ONLY_FLAGS;
use crate::error::CliError;
use crate::exit_code::ExitCode;
use crate::help::SETTINGS;
use crate::launch::{self, RELOADABLE};

/// The labels of the metrics that have no sample on an idle router. All other labels are read from
/// such a router's metrics page; these must be listed by hand.
const SPARSE_LABELS: [(&str, &[&str]); 10] = [
    ("weft_bad_link", &["site", "to"]),
    ("weft_cni_call_duration_seconds", &["verb"]),
    ("weft_cni_call_failures", &["verb"]),
    ("weft_connections", &["state"]),
    ("weft_dropped_frames", &["reason"]),
    ("weft_peer_rtt_seconds", &["statistic"]),
    ("weft_problems", &["code", "severity"]),
    ("weft_site_reachable", &["site"]),
    ("weft_vip_backends", &["vip", "port", "protocol", "to"]),
    ("weft_vip_owned", &["vip"]),
];

/// Writes all pages to a directory.
pub(super) fn write(directory: &Path) -> Result<ExitCode, CliError> {
    let mut weft = crate::command().term_width(100);
    weft.build();
    let pages = [
        ("commands.md", "Commands", commands(&weft)),
        ("settings.md", "Settings", settings(&weft)),
        (
            "metrics.md",
            "Metrics",
            metrics(&launch::idle_metrics()?) + &drop_reasons(),
        ),
        ("problems.md", "Problems", problems()),
        ("host.md", "What Weft puts on a host", host::page()),
        ("exit-codes.md", "Exit codes", exit_codes()),
    ];
    std::fs::create_dir_all(directory)
        .with_context(|| format!("cannot create {}", directory.display()))?;
    for (name, title, body) in pages {
        let page = format!(
            "# {title}\n\n\
             <!-- Generated from the source by `make reference`. Do not edit. -->\n\
             {body}"
        );
        let path = directory.join(name);
        std::fs::write(&path, page).with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(ExitCode::Done)
}

fn commands(command: &Command) -> String {
    let name = command.get_bin_name().unwrap_or(command.get_name());
    let help = command.clone().term_width(100).render_help().to_string();
    let help: Vec<&str> = help.lines().map(str::trim_end).collect();
    let listed = command
        .get_subcommands()
        .filter(|one| !one.is_hide_set() && one.get_name() != "help");
    format!(
        "\n## {name}\n\n```text\n{}\n```\n{}",
        help.join("\n"),
        listed.map(commands).collect::<String>()
    )
}

fn settings(weft: &Command) -> String {
    let arguments = || {
        weft.find_subcommand("launch")
            .into_iter()
            .flat_map(Command::get_arguments)
    };
    let table = |heading: Option<&str>| {
        let rows: String = arguments()
            .filter(|arg| arg.get_help_heading() == heading)
            .filter_map(setting_row)
            .collect();
        format!("| Key and variable | Description | Applied by |\n|---|---|---|\n{rows}")
    };
    format!(
        "\n\
         Each key of the [config file](../operations.md#configuration) is also a flag of \
         `weft launch`.\n\n\
         {}{}",
        table(None),
        SETTINGS
            .map(|(heading, _)| format!("\n## {heading}\n\n{}", table(Some(heading))))
            .concat()
    )
}

/// Returns the table row of a flag; `None` if it is hidden, or is not a key of the config file.
fn setting_row(arg: &Arg) -> Option<String> {
    let key = arg.get_long().unwrap_or(arg.get_id().as_str());
    if arg.is_hide_set() || CLI_ONLY_FLAGS.contains(&key) {
        return None;
    }
    let variable = arg.get_env()?.display();
    let help = cell(&arg.get_help()?.to_string());
    let default: String = arg
        .get_default_values()
        .iter()
        .map(|value| format!(" Default: `{}`.", value.display()))
        .collect();
    let applied = if RELOADABLE.contains(&key) {
        "reload"
    } else {
        "restart"
    };
    Some(format!(
        "| `{key}`<br>`{variable}` | {help}.{default} | {applied} |\n"
    ))
}

/// Lists the metrics of a page in the OpenMetrics text format.
fn metrics(page: &str) -> String {
    let described = |prefix: &'static str| {
        page.lines()
            .filter_map(move |line| line.strip_prefix(prefix)?.split_once(' '))
    };
    let help: BTreeMap<&str, &str> = described("# HELP ").collect();
    let row = |(name, kind): (&str, &str)| {
        let sample = if kind == "counter" {
            format!("{name}_total")
        } else {
            name.to_owned()
        };
        let sets = page
            .lines()
            .filter_map(|line| line.strip_prefix(&sample)?.strip_prefix('{'));
        let mut labels: BTreeSet<&str> = sets
            .flat_map(|set| set.split(','))
            .filter_map(|pair| Some(pair.split_once('=')?.0))
            .collect();
        for (metric, sparse) in SPARSE_LABELS {
            if metric == name {
                labels.extend(sparse);
            }
        }
        let labels: Vec<String> = labels.iter().map(|label| format!("`{label}`")).collect();
        format!(
            "| `{sample}` | {kind} | {} | {} |\n",
            labels.join(", "),
            cell(help.get(name).unwrap_or(&""))
        )
    };
    let rows: BTreeSet<String> = described("# TYPE ").map(row).collect();
    format!(
        "\nThe router serves these at `/metrics`. Counters start at zero with the router.\n\n\
         | Name | Type | Labels | Description |\n|---|---|---|---|\n{}",
        rows.into_iter().collect::<String>()
    )
}

fn drop_reasons() -> String {
    let row = |reason: &DropReason| format!("| `{reason}` | {} |\n", reason.meaning());
    format!(
        "\n\
         ## Drop reasons\n\n\
         The label `reason` of dropped frames and `weft status` use these codes.\n\n\
         | Code | Meaning |\n\
         |---|---|\n\
         {}",
        DropReason::ALL.iter().map(row).collect::<String>()
    )
}

fn problems() -> String {
    let row = |code: &Code| {
        let mut notes = String::new();
        if code.makes_unready() {
            notes.push_str(" The router is not ready.");
        }
        if code.needs_doctor() {
            notes.push_str(" Only `weft doctor` reports it.");
        }
        format!("| `{code}` | {}{notes} |\n", cell(code.meaning()))
    };
    format!(
        "\n\
         `weft status`, `weft doctor`, the map and the metric `weft_problems` name each problem by \
         one of these codes.\n\
         Causes come before their consequences. See also \
         [Troubleshooting](../troubleshooting.md).\n\n\
         | Code | Meaning |\n\
         |---|---|\n\
         {}",
        Code::ALL.iter().map(row).collect::<String>()
    )
}

fn exit_codes() -> String {
    let row = |code: &ExitCode| {
        let value = code.to_possible_value()?;
        Some(format!("| {} | {} |\n", *code as u8, value.get_help()?))
    };
    format!(
        "\n| Code | Meaning |\n|--:|---|\n{}",
        ExitCode::value_variants()
            .iter()
            .filter_map(row)
            .collect::<String>()
    )
}

/// Escapes a text for a table cell.
fn cell(text: &str) -> String {
    text.replace('|', "\\|").replace('<', "&lt;")
}
