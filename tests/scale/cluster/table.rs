//! The figures, their targets, and the Markdown table that shows both.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// The numbers of hosts up to which a router must meet most targets, and up to which it must keep up.
pub(crate) const FULL: u32 = 300;
const LARGEST: u32 = 1000;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Row {
    Change,
    SelectedChange,
    Start,
    RouterCpu,
    SidecarCpu,
    Lag,
    Attach,
    SessionsLost,
    ChurnWrites,
    RouterHeap,
    SidecarHeap,
    Restart,
    Failover,
    RestCpu,
    RestWrites,
}

#[derive(Clone, Copy)]
enum Limit {
    /// Twice the figure of the smallest cluster.
    Flat,
    AtMost(f64),
}

impl fmt::Display for Limit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Flat => write!(f, "twice the first"),
            Self::AtMost(limit) => write!(f, "{limit}"),
        }
    }
}

impl Row {
    /// The title, and the limits, each with the number of hosts up to which it applies.
    fn definition(self) -> (&'static str, &'static [(Limit, u32)]) {
        use Limit::{AtMost, Flat};
        match self {
            Self::Change => ("A change elsewhere, ms of CPU", &[(Flat, FULL)]),
            Self::SelectedChange => ("A change that a local policy selects, ms of CPU", &[(Flat, FULL)]),
            Self::Start => ("A start on this host, ms of CPU", &[(Flat, FULL)]),
            Self::RouterCpu => {
                ("20 changes a second: router, % of a CPU", &[(AtMost(15.0), FULL), (AtMost(50.0), LARGEST)])
            }
            Self::SidecarCpu => ("20 changes a second: weft-kube, % of a CPU", &[(AtMost(5.0), FULL)]),
            Self::Lag => ("Meanwhile: slowest change into the kernel, s", &[(AtMost(2.0), LARGEST)]),
            Self::Attach => ("Meanwhile: attach or CNI ADD, p99, s", &[(AtMost(0.5), FULL)]),
            Self::SessionsLost => ("Meanwhile: sessions lost", &[(AtMost(0.0), LARGEST)]),
            Self::ChurnWrites => ("Meanwhile: written, MB/s", &[]),
            Self::RouterHeap => ("Heap of the router, MiB", &[(AtMost(100.0), FULL)]),
            Self::SidecarHeap => ("Heap of weft-kube, MiB", &[(AtMost(50.0), FULL)]),
            Self::Restart => ("Pause of encrypted traffic in a restart, s", &[(AtMost(1.5), FULL)]),
            Self::Failover => ("Failover of 50 VIPs, s", &[(AtMost(1.0), 100)]),
            Self::RestCpu => ("At rest: % of a CPU", &[]),
            Self::RestWrites => ("At rest: written, MB a day", &[(AtMost(10.0), LARGEST)]),
        }
    }

    pub(crate) fn title(self) -> &'static str {
        self.definition().0
    }

    fn limits(self) -> impl Iterator<Item = (Limit, u32)> {
        self.definition().1.iter().copied()
    }
}

/// The figures of one cluster.
pub(crate) struct Column {
    pub(crate) mode: &'static str,
    pub(crate) hosts: u32,
    pub(crate) figures: BTreeMap<Row, f64>,
}

impl Column {
    pub(crate) fn new(mode: &'static str, hosts: u32) -> Self {
        Self { mode, hosts, figures: BTreeMap::new() }
    }

    /// Records a figure. A row keeps its highest.
    pub(crate) fn record(&mut self, row: Row, figure: f64) {
        self.figures.entry(row).and_modify(|known| *known = known.max(figure)).or_insert(figure);
    }
}

pub(crate) fn rounded(figure: f64) -> String {
    let decimals =
        if figure.fract() == 0.0 { 0 } else { usize::from(figure < 100.0) + usize::from(figure < 10.0) };
    format!("{figure:.decimals$}")
}

pub(crate) fn print(columns: &[Column]) {
    let line = |title: &str, cell: &dyn Fn(&Column) -> String, target: &str| {
        let cells: Vec<_> = columns.iter().map(|column| format!("{:>6}", cell(column))).collect();
        println!("| {title:47} | {} | {target} |", cells.join(" | "));
    };
    line("Hosts", &|column| column.hosts.to_string(), "At most");
    line("---", &|_| "--:".to_owned(), "---");
    for row in columns.iter().flat_map(|column| column.figures.keys()).collect::<BTreeSet<_>>() {
        let limits: Vec<_> = row.limits().map(|(limit, hosts)| format!("{limit} at {hosts} hosts")).collect();
        let cell = |column: &Column| column.figures.get(row).copied().map_or("failed".to_owned(), rounded);
        line(row.title(), &cell, &limits.join(", "));
    }
    println!();
}

/// Describes each figure that is over its limit. The first column is the smallest cluster.
pub(crate) fn misses(columns: &[Column]) -> Vec<String> {
    let mut misses = Vec::new();
    for Column { mode, hosts, figures } in columns {
        for (row, figure) in figures {
            let limit = row.limits().find(|(_, up_to)| hosts <= up_to).and_then(|(limit, _)| match limit {
                Limit::Flat => columns[0].figures.get(row).map(|first| 2.0 * first),
                Limit::AtMost(limit) => Some(limit),
            });
            if let Some(limit) = limit.filter(|limit| figure > limit) {
                misses
                    .push(format!("{mode}, {hosts} hosts: {}: {figure:.2} exceeds {limit:.2}", row.title()));
            }
        }
    }
    misses
}
