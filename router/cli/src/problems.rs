//! Formats problems for `weft status` and `weft doctor`.
//!
//! ```text
//!   error    weft-docker is not responding: Docker cannot start containers on Weft
//!            networks [docker-plugin-down]
//!            → restart it:
//!              systemctl restart weft-docker
//! ```

use anstyle::{AnsiColor, Style};
use weft_api::Problem;

use crate::output::wrap;
use crate::table::{printable, terminal_width};

/// The indentation of everything but the severity.
pub(super) const MARGIN: &str = "           ";

/// Formats the problems of this host, to the width of the terminal if there is one.
pub(super) fn text(problems: &[Problem]) -> String {
    let width = terminal_width()
        .filter(|width| *width > 0)
        .map_or(usize::MAX, usize::from);
    problems
        .iter()
        .flat_map(|problem| lines(problem, width))
        .map(|line| line + "\n")
        .collect()
}

/// A command has a line of its own and is never wrapped, so that it can be pasted.
fn lines(problem: &Problem, width: usize) -> Vec<String> {
    let inner = format!("{MARGIN}  ");
    let paragraph = |text: &str, indent: &str| wrap(&printable(text), MARGIN, indent, width);
    let colour = if problem.is_error() {
        AnsiColor::Red
    } else {
        AnsiColor::Yellow
    };
    let style = Style::new().fg_color(Some(colour.into()));
    let message = paragraph(&format!("{} [{}]", problem.message, problem.code), MARGIN);
    let colon = if problem.remedy.commands.is_empty() {
        ""
    } else {
        ":"
    };

    // The severity replaces the first margin after wrapping, because its colour codes take no room.
    let severity = problem.severity.as_str();
    let mut lines = vec![
        format!("  {style}{severity:<7}{style:#}  {}", message.trim_start()),
        paragraph(&format!("→ {}{colon}", problem.remedy.text), &inner),
    ];
    for command in &problem.remedy.commands {
        lines.push(format!("{inner}{}", printable(&command.to_string())));
    }
    lines
}

#[cfg(test)]
mod tests {
    use weft_api::{Code, Command, Remedy};

    use super::*;

    #[test]
    fn text_is_wrapped_but_commands_are_not() {
        let long = Command::local(["word"; 30]);
        let remedy = Remedy::new("see `weft status peers`, ".repeat(9)).with(long.clone());
        let problem = Problem::error(Code::VipInUse, "", "a long message ".repeat(9), remedy);
        let text = anstream::adapter::strip_str(&lines(&problem, 80).join("\n")).to_string();
        let all: Vec<&str> = text.lines().collect();
        let (prose, commands) = all.split_at(all.len() - 1);
        assert!(
            prose.iter().all(|line| line.chars().count() <= 80),
            "{text}"
        );
        assert_eq!(text.matches("`weft status peers`").count(), 9, "{text}");
        assert!(text.contains("[vip-in-use]\n           → see"), "{text}");
        let commands: Vec<&str> = commands.iter().map(|line| line.trim()).collect();
        assert_eq!(commands, [long.to_string().as_str()]);
    }
}
