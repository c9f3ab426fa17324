//! The figures, their goals, and the Markdown table that shows both.

use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Row {
    Change,
    SelectedChange,
    BackendChange,
    Start,
    StartBytes,
    SparseOverhead,
    DeadBytes,
    DeadPeak,
    RouterCpu,
    SidecarCpu,
    ChurnBytes,
    ChurnWrites,
    Lag,
    Attach,
    SessionsLost,
    RouterHeap,
    SidecarHeap,
    ApiBytes,
    Restart,
    Failover,
    RestCpu,
    RestBytes,
    RestWrites,
}

impl Row {
    /// The title, the goal, and the noise in the row's unit.
    fn definition(self) -> (&'static str, &'static str, f64) {
        match self {
            Self::Change => ("A change elsewhere, ms of CPU", "flat", 1.0),
            Self::SelectedChange => ("One that a local policy selects, ms of CPU", "flat", 1.0),
            Self::BackendChange => ("One of a VIP's backends, ms of CPU", "10", 1.0),
            Self::Start => ("A start on this host, ms of CPU", "flat", 10.0),
            Self::StartBytes => ("Sent to each peer for it, kB", "5", 0.5),
            Self::SparseOverhead => ("Overhead of a path with sparse traffic, kB/s", "1", 0.0),
            Self::DeadBytes => ("Sent while a third is dead, MB/s", "0.1 at 300", 0.02),
            Self::DeadPeak => ("The busiest two seconds of that, MB/s", "", 0.05),
            Self::RouterCpu => ("20 remote starts a second: router, % of a CPU", "10", 0.0),
            Self::SidecarCpu => ("Meanwhile: weft-kube, % of a CPU", "5 at 300", 0.0),
            Self::ChurnBytes => ("Meanwhile: sent, kB/s", "", 5.0),
            Self::ChurnWrites => ("Meanwhile: written, MB/s", "", 1.5),
            Self::Lag => ("Under churn: slowest change into the kernel, s", "2", 0.3),
            Self::Attach => (
                "Under churn: slowest attach or CNI ADD, s",
                "0.5 at 300",
                0.2,
            ),
            Self::SessionsLost => ("Under churn: sessions lost", "0", 0.0),
            Self::RouterHeap => ("Heap of the router, MiB", "100 at 300", 0.0),
            Self::SidecarHeap => ("Heap of weft-kube, MiB", "50 at 300", 0.0),
            Self::ApiBytes => ("Sent by the API server to a new node, MB", "", 0.5),
            Self::Restart => ("Pause of traffic in a restart, s", "3; 1.5 at 300", 0.2),
            Self::Failover => ("Failover of 50 VIPs, s", "1 at 100", 0.2),
            Self::RestCpu => ("At rest: % of a CPU", "", 0.5),
            Self::RestBytes => ("At rest: sent, kB/s", "", 5.0),
            Self::RestWrites => ("At rest: written, MB a day", "10", 10.0),
        }
    }

    pub(crate) fn title(self) -> &'static str {
        self.definition().0
    }

    /// How much periodic work that falls into a measurement can add to it.
    pub(crate) fn noise(self) -> f64 {
        self.definition().2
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
        Self {
            mode,
            hosts,
            figures: BTreeMap::new(),
        }
    }

    /// Names a figure in `figures.txt`.
    pub(crate) fn key(&self, row: Row) -> String {
        format!("{} {} {row:?}", self.mode, self.hosts)
    }

    /// Records a figure. A row keeps its highest.
    pub(crate) fn record(&mut self, row: Row, figure: f64) {
        self.figures
            .entry(row)
            .and_modify(|known| *known = known.max(figure))
            .or_insert(figure);
    }
}

pub(crate) fn rounded(figure: f64) -> String {
    let decimals = if figure.fract() == 0.0 {
        0
    } else {
        usize::from(figure < 100.0) + usize::from(figure < 10.0)
    };
    format!("{figure:.decimals$}")
}

pub(crate) fn print(columns: &[Column]) {
    let line = |title: &str, cell: &dyn Fn(&Column) -> String, target: &str| {
        let cells: Vec<_> = columns
            .iter()
            .map(|column| format!("{:>6}", cell(column)))
            .collect();
        println!("| {title:47} | {} | {target} |", cells.join(" | "));
    };
    line("Hosts", &|column| column.hosts.to_string(), "Goal");
    line("---", &|_| "--:".to_owned(), "---");
    for row in columns
        .iter()
        .flat_map(|column| column.figures.keys())
        .collect::<BTreeSet<_>>()
    {
        let (title, goal, _) = row.definition();
        let cell = |column: &Column| {
            column
                .figures
                .get(row)
                .copied()
                .map_or("failed".to_owned(), rounded)
        };
        line(title, &cell, goal);
    }
    println!();
}
