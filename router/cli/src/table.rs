//! Borderless text tables that fit the terminal's width. In a pipe or a file, each row is one line,
//! as `grep` needs.

use comfy_table::{Cell, CellAlignment, Color, ColumnConstraint, ContentArrangement, presets};

/// The number of spaces before each column.
const PADDING: u16 = 2;
/// Minimum width of a wrapped column.
const MIN_WRAPPED_WIDTH: usize = 8;

/// A table with aligned columns. On a terminal, a cell that is too long wraps within its column.
#[derive(Debug)]
pub(super) struct Table(comfy_table::Table);

impl Table {
    /// Creates a table without a header.
    pub(super) fn list() -> Self {
        let mut table = comfy_table::Table::new();
        table
            .load_style(presets::NOTHING)
            .set_content_arrangement(ContentArrangement::Dynamic);
        // A terminal that does not know its width, as under `script`, says 0.
        if table.width() == Some(0) {
            table.set_width(80);
        }
        if cfg!(test) {
            table.force_no_tty(); // Unit tests compare the output without colours.
        } else {
            table.enforce_styling().style_text_only(); // `Output` strips colours where needed.
        }
        Self(table)
    }

    /// Creates a table with a header.
    pub(super) fn new<const N: usize>(header: [&str; N]) -> Self {
        let mut table = Self::list();
        table.0.set_header(header);
        table
    }

    /// Adds a row.
    pub(super) fn row<const N: usize>(&mut self, cells: [String; N]) {
        self.0.add_row(cells.map(|text| {
            let cell = Cell::new(printable(&text));
            match colour(&text) {
                Some(colour) => cell.fg(colour),
                None => cell,
            }
        }));
    }

    /// Hides the columns with these titles.
    pub(super) fn hide(&mut self, titles: &[&str]) {
        let all = self.titles();
        for (column, title) in self.0.column_iter_mut().zip(all) {
            if titles.contains(&title.as_str()) {
                column.set_constraint(ColumnConstraint::Hidden);
            }
        }
    }

    fn titles(&self) -> Vec<String> {
        self.0
            .header()
            .into_iter()
            .flat_map(|row| row.cell_iter())
            .map(Cell::content)
            .collect()
    }

    /// Renders the table. The columns whose titles are in `numbers` are right-aligned.
    pub(super) fn render(mut self, numbers: &[&str]) -> String {
        let titles = self.titles();
        self.wrap_widest_column();
        for (index, column) in self.0.column_iter_mut().enumerate() {
            column.set_padding((PADDING, 0));
            let title = titles.get(index);
            if title.is_some_and(|title| numbers.contains(&title.as_str())) {
                column.set_cell_alignment(CellAlignment::Right);
            }
        }
        self.0.trim_fmt() + "\n"
    }

    /// Restricts wrapping to the widest column, so that addresses in the other columns stay on one
    /// line and can be copied. Does nothing if wrapping that column alone cannot make the table
    /// fit.
    fn wrap_widest_column(&mut self) {
        let widths: Vec<usize> = self
            .0
            .column_max_content_widths()
            .into_iter()
            .map(usize::from)
            .collect();
        let Some(widest) = (0..widths.len()).max_by_key(|column| widths[*column]) else {
            return;
        };
        let all: usize = widths
            .iter()
            .map(|width| width + usize::from(PADDING))
            .sum();
        let needed = all - widths[widest] + MIN_WRAPPED_WIDTH;
        let available = self.0.width();
        if available.is_none_or(|width| needed > usize::from(width)) {
            return;
        }
        for (index, column) in self.0.column_iter_mut().enumerate() {
            if index != widest && column.constraint().is_none() {
                column.set_constraint(ColumnConstraint::ContentWidth);
            }
        }
    }
}

/// Returns the terminal's width, or `None` if the output is not a terminal.
pub(super) fn terminal_width() -> Option<u16> {
    comfy_table::Table::new().width()
}

/// Returns the colour of a status keyword.
fn colour(text: &str) -> Option<Color> {
    match text {
        "failed" | "retrying" | "conflict" | "split" | "error" | "none" => Some(Color::Red),
        "connecting" | "waiting" | "warning" | "no" => Some(Color::Yellow),
        "ok" => Some(Color::Green),
        _ => None,
    }
}

/// Replaces control characters, so that names from other hosts cannot inject terminal escape
/// sequences.
pub(super) fn printable(text: &str) -> String {
    text.chars()
        .map(|c| if c.is_control() { '?' } else { c })
        .collect()
}

/// Joins values, such as addresses, with spaces.
pub(super) fn spaced(values: &[impl ToString]) -> String {
    Vec::from_iter(values.iter().map(ToString::to_string)).join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_line_up_and_numbers_stand_on_the_right() {
        let mut table = Table::new(["NAME", "MTU"]);
        table.row(["host1".to_owned(), "1424".to_owned()]);
        table.row(["küche".to_owned(), "9".to_owned()]);
        assert_eq!(
            table.render(&["MTU"]),
            "  NAME    MTU\n  host1  1424\n  küche     9\n"
        );
    }

    #[test]
    fn a_name_from_another_host_cannot_control_the_terminal() {
        let mut table = Table::new(["NAME"]);
        table.row(["a\x1b[2Jb\nc".to_owned()]);
        assert_eq!(table.render(&[]), "  NAME\n  a?[2Jb?c\n");
    }

    #[test]
    fn a_row_is_one_line_without_a_terminal() {
        let mut list = Table::list();
        list.row(["x".repeat(100), "word ".repeat(40)]);
        assert_eq!(list.render(&[]).lines().count(), 1);
    }

    #[test]
    fn a_long_text_continues_in_its_column_within_80_columns() {
        let mut list = Table::list();
        list.0.set_width(80);
        list.row(["a".to_owned(), "word ".repeat(40)]);
        list.row(["long".to_owned(), "y".to_owned()]);
        let text = list.render(&[]);
        assert!(
            text.starts_with("  a     word word") && text.ends_with("\n  long  y\n"),
            "{text}"
        );
        assert!(text.lines().all(|line| line.len() <= 80), "{text}");
        assert_eq!(text.matches("word").count(), 40);
    }
}
