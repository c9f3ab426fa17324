//! Draws cost against size as SVG: one panel for each of four rows, with one line for each mode.

use std::fmt::{self, Write as _};

use crate::Settings;
use crate::table::{Column, Row, rounded};

/// The rows, each with the origin of its axes in pixels.
const PANELS: [(Row, u32, u32); 4] = [
    (Row::SelectedChange, 55, 210),
    (Row::Start, 455, 210),
    (Row::RouterCpu, 55, 440),
    (Row::RouterHeap, 455, 440),
];
/// The lengths of the axes, in pixels.
const WIDTH: f64 = 310.0;
const HEIGHT: f64 = 140.0;
const COLOURS: [&str; 2] = ["#0072b2", "#d55e00"];

/// `tables` has the columns of each mode.
pub(crate) fn draw(tables: &[Vec<Column>], settings: &Settings) -> Result<String, fmt::Error> {
    let mut svg = String::from(
        r#"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 800 500"
          font-family="sans-serif" font-size="12">
<rect width="800" height="500" fill="white"/>
<text x="400" y="488" text-anchor="middle">Containers in the cluster (logarithmic)</text>
"#,
    );
    for ((mode, colour), x) in settings.modes.iter().zip(COLOURS).zip([330, 400]) {
        writeln!(
            svg,
            r#"<text x="{x}" y="22" fill="{colour}">● {mode}</text>"#
        )?;
    }
    for (row, x, y) in PANELS {
        writeln!(svg, r#"<g transform="translate({x} {y})">"#)?;
        panel(&mut svg, row, tables, settings)?;
        writeln!(svg, "</g>")?;
    }
    Ok(svg + "</svg>\n")
}

fn panel(svg: &mut String, row: Row, tables: &[Vec<Column>], settings: &Settings) -> fmt::Result {
    let highest = tables
        .iter()
        .flatten()
        .filter_map(|column| column.figures.get(&row))
        .copied()
        .fold(1.0, f64::max);
    let magnitude = 10f64.powf(highest.log10().floor());
    let top = (highest / magnitude).ceil() * magnitude;
    let y = |figure: f64| (-HEIGHT * figure / top).round();
    let decades = |hosts: u32| (f64::from(hosts) / f64::from(settings.hosts[0])).log10();
    let span = settings
        .hosts
        .iter()
        .copied()
        .map(decades)
        .fold(f64::EPSILON, f64::max);
    let x = |hosts: u32| (WIDTH * decades(hosts) / span).round();

    writeln!(
        svg,
        r#"<text y="{}" font-weight="bold">{}</text>"#,
        y(top) - 14.0,
        row.title()
    )?;
    for tick in [0.0, top / 2.0, top] {
        writeln!(
            svg,
            r#"<path d="M0 {}h{WIDTH}" stroke="lightgray"/>"#,
            y(tick)
        )?;
        writeln!(
            svg,
            r#"<text x="-8" y="{}" text-anchor="end">{}</text>"#,
            y(tick) + 4.0,
            rounded(tick)
        )?;
    }
    for hosts in &settings.hosts {
        writeln!(
            svg,
            r#"<text x="{}" y="18" text-anchor="middle">{}</text>"#,
            x(*hosts),
            hosts * settings.containers
        )?;
    }
    for (columns, colour) in tables.iter().zip(COLOURS) {
        let mut points = String::new();
        for (x, y) in columns
            .iter()
            .filter_map(|column| Some((x(column.hosts), y(*column.figures.get(&row)?))))
        {
            writeln!(svg, r#"<circle cx="{x}" cy="{y}" r="3" fill="{colour}"/>"#)?;
            write!(points, "{x},{y} ")?;
        }
        writeln!(
            svg,
            r#"<polyline points="{points}" fill="none" stroke="{colour}" stroke-width="2"/>"#
        )?;
    }
    Ok(())
}
