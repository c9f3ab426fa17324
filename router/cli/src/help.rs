//! The layout of `weft --help`. Clap lists subcommands under one heading, so the groups are part of the template.

use clap::Command;

/// The headings, each with its commands.
const GROUPS: [(&str, &[&str]); 6] = [
    ("Everyday", &["status", "doctor", "ping", "attach", "detach", "publish", "policy", "peer"]),
    ("Set-up", &["init", "token", "join", "launch", "cni", "reset", "uninstall"]),
    ("Addressing", &["expose", "hide", "egress", "route", "ipam", "prime", "found"]),
    ("Troubleshooting", &["events", "capture", "map", "connectivity-test", "report"]),
    ("Security", &["secret", "entries"]),
    ("Other", &["completions", "version"]),
];

/// Makes the help of `weft` list its commands in groups.
pub(super) fn grouped(weft: Command) -> Command {
    let names = GROUPS.iter().flat_map(|(_, names)| *names);
    let width = names.map(|name| name.len()).max().unwrap_or_default();
    let mut list = String::new();
    for (heading, names) in GROUPS {
        list.push_str(&format!("{heading} Commands:\n"));
        for name in names {
            let about = weft.find_subcommand(name).and_then(Command::get_about);
            list.push_str(&format!("  {name:width$}  {}\n", about.cloned().unwrap_or_default()));
        }
        list.push('\n');
    }
    weft.help_template(format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n\n{list}Options:\n{{options}}\n\n\
         Run 'weft help COMMAND' for the flags of a command."
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_visible_command_is_in_one_group() {
        let weft = crate::command();
        let visible = weft.get_subcommands().filter(|command| !command.is_hide_set());
        let mut visible: Vec<&str> = visible.map(Command::get_name).collect();
        let mut listed: Vec<&str> = GROUPS.iter().flat_map(|(_, names)| *names).copied().collect();
        visible.sort_unstable();
        listed.sort_unstable();
        assert_eq!(listed, visible);
    }

    #[test]
    fn the_help_fits_into_80_columns() {
        let help = crate::command().term_width(80).render_help().to_string();
        assert_eq!(help.lines().find(|line| line.len() > 80), None);
    }
}
