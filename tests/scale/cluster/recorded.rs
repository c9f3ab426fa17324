//! The figures of an earlier run, in `figures.txt`. A clearly worse figure is a regression.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};

use crate::table::{Column, rounded};

const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/figures.txt");
/// The factor by which times differ between runs on a shared machine.
const TOLERANCE: f64 = 2.0;

/// The recorded figures, each by `MODE HOSTS ROW`.
pub(crate) struct Recorded(BTreeMap<String, f64>);

impl Recorded {
    pub(crate) fn read() -> Result<Self> {
        let text = std::fs::read_to_string(FILE).context(FILE)?;
        let parse = |line: &str| {
            let (key, figure) = line.rsplit_once(' ')?;
            Some((key.to_owned(), figure.parse().ok()?))
        };
        let figures = text
            .lines()
            .map(|line| parse(line).with_context(|| format!("{FILE}: `{line}`")));
        Ok(Self(figures.collect::<Result<_>>()?))
    }

    /// Replaces the figures that this column has, and writes the file.
    pub(crate) fn write(&mut self, column: &Column) -> Result<()> {
        self.0.extend(
            column
                .figures
                .iter()
                .map(|(row, figure)| (column.key(*row), *figure)),
        );
        let lines = self
            .0
            .iter()
            .map(|(key, figure)| format!("{key} {}\n", rounded(*figure)));
        std::fs::write(FILE, lines.collect::<String>()).context(FILE)
    }

    /// Describes each figure that is clearly worse than the recorded one.
    pub(crate) fn regressions(&self, column: &Column) -> Vec<String> {
        let mut regressions = Vec::new();
        for (row, figure) in &column.figures {
            let key = column.key(*row);
            match self.0.get(&key) {
                None => println!("{key} is not recorded, so it is not compared."),
                Some(recorded) if *figure > TOLERANCE * recorded + row.noise() => {
                    regressions.push(format!("{key}: {figure:.2}, and {recorded} is recorded"));
                }
                Some(_) => {}
            }
        }
        regressions
    }
}
