//! The layout of `weft --help`. Clap lists subcommands under one heading, so the groups are part of
//! the template.

use clap::Command;

/// The headings, each with its commands. The other commands, which are for scripts and repairs, are
/// listed only in the man page and the reference.
const GROUPS: [(&str, &[&str]); 4] = [
    (
        "Everyday",
        &[
            "status", "doctor", "ping", "attach", "detach", "publish", "policy", "export", "apply",
            "peer",
        ],
    ),
    (
        "Set-up",
        &[
            "init",
            "token",
            "join",
            "launch",
            "cni",
            "secret",
            "completions",
            "reset",
            "uninstall",
        ],
    ),
    ("Addressing", &["expose", "hide", "egress", "route", "name"]),
    (
        "Troubleshooting",
        &["events", "capture", "map", "connectivity-test", "report"],
    ),
];

/// The headings of `weft launch --help` and of the reference, each with the IDs of its settings.
pub(super) const SETTINGS: [(&str, &str); 6] = [
    (
        "Cluster",
        "nickname cluster_id secret_file trusted_subnets remove_after",
    ),
    ("Containers", "range ipv6_prefix mtu no_dns"),
    (
        "Sites and routes",
        "routed_subnets no_route_masquerade site gateway uplink_rate downlink_rate",
    ),
    ("Host", "listen state_dir bridge port vxlan_port"),
    ("Monitoring", "metrics log log_format"),
    (
        "Advanced",
        "init former_range vni no_fastpath native_routing no_sleeve flow_cache capture cipher \
         threads multicast_limit broadcast_limit arp_limit dns_limit dns_pending_limit mac_limit \
         no_discovery",
    ),
];

/// Puts the settings under their headings. Clap moves a changed argument to the end, which orders
/// the headings.
fn with_headings(mut launch: Command) -> Command {
    for (heading, ids) in SETTINGS {
        for id in ids.split(' ') {
            launch = launch.mut_arg(id, |arg| arg.help_heading(heading));
        }
    }
    launch
}

/// Makes the help of `weft` list its commands in groups.
pub(super) fn grouped(weft: Command) -> Command {
    let names = GROUPS.iter().flat_map(|(_, names)| *names);
    let width = names.map(|name| name.len()).max().unwrap_or_default();
    let mut list = String::new();
    for (heading, names) in GROUPS {
        list.push_str(&format!("{heading} Commands:\n"));
        for name in names {
            let about = weft.find_subcommand(name).and_then(Command::get_about);
            let about = about.cloned().unwrap_or_default();
            list.push_str(&format!("  {name:width$}  {about}\n"));
        }
        list.push('\n');
    }

    let weft = weft.mut_subcommands(|command| {
        if command.get_name() == "launch" {
            with_headings(command)
        } else {
            command
        }
    });
    weft.help_template(format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n\n{list}Options:\n{{options}}\n\n\
         Run 'weft help COMMAND' for the flags of a command.\n\
         'man weft' also lists the commands for scripts and repairs."
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_visible_command_is_in_one_group_or_is_plumbing() {
        let weft = crate::command();
        let visible = weft
            .get_subcommands()
            .filter(|command| !command.is_hide_set());
        let mut visible: Vec<&str> = visible.map(Command::get_name).collect();
        let mut listed: Vec<&str> = GROUPS
            .iter()
            .flat_map(|(_, names)| *names)
            .copied()
            .collect();
        listed.extend(["entries", "found", "ipam", "prime", "version"]);
        visible.sort_unstable();
        listed.sort_unstable();
        assert_eq!(listed, visible);
    }

    #[test]
    fn every_setting_has_a_heading_and_the_advanced_ones_come_last() {
        let mut weft = crate::configured_command(&crate::ConfigFile::default());
        let launch = weft.find_subcommand_mut("launch").unwrap();
        let rest = launch
            .get_arguments()
            .filter(|arg| arg.get_help_heading().is_none() && !arg.is_hide_set());
        assert_eq!(
            rest.filter_map(clap::Arg::get_long).collect::<Vec<_>>(),
            ["check"]
        );
        let help = launch.render_help().to_string();
        assert!(
            SETTINGS
                .map(|(heading, _)| help.find(&format!("\n{heading}:")).unwrap())
                .is_sorted()
        );
    }

    #[test]
    fn the_help_fits_into_80_columns() {
        let help = crate::command().term_width(80).render_help().to_string();
        assert_eq!(help.lines().find(|line| line.len() > 80), None);
    }
}
