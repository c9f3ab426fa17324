//! The report as text for a terminal.

use comfy_table::{Cell, Color, ColumnConstraint, ContentArrangement, Table, presets};

use crate::report::{Outcome, Report, Verdict};

/// Maximum number of failures printed per check; `-o json` lists all of them.
const SHOWN: usize = 5;

/// Formats the report: one line per check, then the failures with their advice, then a summary.
///
/// With the `width` of a terminal, in columns, long lines are wrapped and verdicts are coloured.
pub fn text(report: &Report, width: Option<u16>) -> String {
    let rows = report.checks.iter().map(|check| {
        let verdict = match check.verdict {
            Verdict::Passed => cell("ok").fg(Color::Green),
            Verdict::Failed => cell("failed").fg(Color::Red),
            Verdict::Skipped => cell("skipped"),
        };
        vec![verdict, cell(check.name), cell(&check.message)]
    });
    let mut text = table(rows, width);

    for check in &report.checks {
        if check.verdict == Verdict::Failed {
            text.push_str(&format!("\n{}: {}\n", check.name, check.message));
            text.push_str(&details(check, width));
        }
    }

    let result = if report.ok { "passed" } else { "failed" };
    text.push_str(&format!(
        "\nConnectivity test {result}: {} passed, {} failed, {} skipped; {} nodes, {} s\n",
        report.count(Verdict::Passed),
        report.count(Verdict::Failed),
        report.count(Verdict::Skipped),
        report.nodes,
        report.seconds,
    ));
    text
}

/// Formats the failures of a check, and its advice.
fn details(check: &Outcome, width: Option<u16>) -> String {
    let shown = check.failures.iter().take(SHOWN);
    let mut lines: Vec<String> = shown
        .map(|failure| format!("{}: {}", failure.tried, failure.found))
        .collect();
    if check.failures.len() > SHOWN {
        lines.push(format!("and {} more", check.failures.len() - SHOWN));
    }
    lines.extend(check.advice.iter().map(|advice| format!("→ {advice}")));
    table(lines.iter().map(|line| vec![cell(line)]), width)
}

/// Replaces control characters, so that the output of a pod cannot control the terminal.
fn cell(text: &str) -> Cell {
    Cell::new(text.replace(char::is_control, "?"))
}

/// Renders a table without borders. Only its last column wraps.
fn table(rows: impl Iterator<Item = Vec<Cell>>, width: Option<u16>) -> String {
    let mut table = Table::new();
    // Terminal detection is off, so that `width` alone decides about wrapping and colours.
    table
        .load_style(presets::NOTHING)
        .force_no_tty()
        .style_text_only();
    if let Some(width) = width {
        table
            .set_content_arrangement(ContentArrangement::Dynamic)
            .set_width(width)
            .enforce_styling();
    }
    table.add_rows(rows);
    let last = table.column_count().saturating_sub(1);
    for (index, column) in table.column_iter_mut().enumerate() {
        column.set_padding((2, 0));
        if index != last {
            column.set_constraint(ColumnConstraint::ContentWidth);
        }
    }
    table.trim_fmt() + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::Failure;

    #[test]
    fn failures_follow_the_list_with_what_to_do() {
        let check = |name, verdict| Outcome {
            name,
            verdict,
            message: "pods of other nodes answer pings".to_owned(),
            failures: Vec::new(),
            advice: None,
        };
        let failure = |node: usize| Failure {
            tried: format!("node1 → node{node} (10.32.0.{node})"),
            found: "no answer after 3.0 s".to_owned(),
        };
        let failed = Outcome {
            failures: (2..9).map(failure).collect(),
            advice: Some(
                "A firewall between the nodes drops UDP 6783 or 6784: see 'weft doctor' on both \
                 nodes."
                    .to_owned(),
            ),
            ..check("pod-other-node-ping", Verdict::Failed)
        };
        let report = Report {
            ok: false,
            nodes: 8,
            seconds: 21.5,
            namespace: "weft-test-x".to_owned(),
            checks: vec![
                check("pod-itself", Verdict::Passed),
                failed,
                check("ipv6-hosts", Verdict::Skipped),
            ],
        };
        let expected = "  ok       pod-itself           pods of other nodes answer pings
  failed   pod-other-node-ping  pods of other nodes answer pings
  skipped  ipv6-hosts           pods of other nodes answer pings

pod-other-node-ping: pods of other nodes answer pings
  node1 → node2 (10.32.0.2): no answer after 3.0 s
  node1 → node3 (10.32.0.3): no answer after 3.0 s
  node1 → node4 (10.32.0.4): no answer after 3.0 s
  node1 → node5 (10.32.0.5): no answer after 3.0 s
  node1 → node6 (10.32.0.6): no answer after 3.0 s
  and 2 more
  → A firewall between the nodes drops UDP 6783 or 6784: see 'weft doctor' on both nodes.

Connectivity test failed: 1 passed, 1 failed, 1 skipped; 8 nodes, 21.5 s
";
        assert_eq!(text(&report, None), expected);
    }
}
