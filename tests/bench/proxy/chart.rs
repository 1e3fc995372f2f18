//! Draws the results as SVG: one panel of bars for each row in which proxies compete.

use crate::contest::Unit;
use crate::report::{Comparison, Report, number};

// All lengths are in pixels.
const MARGIN: usize = 20;
const COLUMNS: usize = 2;
const PANEL_WIDTH: usize = 420;
const WIDTH: usize = 2 * MARGIN + COLUMNS * PANEL_WIDTH;
/// Height of a line of text, and of a bar with its gap.
const LINE: usize = 18;
const NAME_WIDTH: usize = 100;
const BAR_WIDTH_MAX: f64 = 250.0;

/// The chart has its own background, so it is readable even if a page's theme differs from the browser's.
const STYLE: &str = "text { font: 12px sans-serif; fill: #1f2328 } .title { font-weight: bold; font-size: 13px } \
    .note { fill: #59636e } .paper { fill: #fff } .ours { fill: #0969da } .peer { fill: #9aa4af } \
    @media (prefers-color-scheme: dark) { text { fill: #f0f6fc } .note { fill: #9198a1 } .paper { fill: #0d1117 } \
    .ours { fill: #4493f8 } .peer { fill: #656c76 } }";

/// Returns the chart as an SVG document.
pub fn svg(report: &Report) -> String {
    let ours = report.versions.first().map_or("", |(name, _)| name);
    let (mut body, mut y) = (String::new(), MARGIN + LINE / 2);
    for panels in report.comparisons.chunks(COLUMNS) {
        for (column, comparison) in panels.iter().enumerate() {
            body += &panel(comparison, ours, MARGIN + column * PANEL_WIDTH, y);
        }
        y += (panels.iter().map(|panel| panel.values.len()).max().unwrap_or(0) + 3) * LINE;
    }
    for line in report.circumstances() {
        body += &text("note", MARGIN, y, &line);
        y += LINE;
    }
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{WIDTH}\" height=\"{y}\" viewBox=\"0 0 {WIDTH} {y}\">\n\
         <title>scrimp compared with other proxies</title>\n<style>{STYLE}</style>\n\
         <rect class=\"paper\" width=\"{WIDTH}\" height=\"{y}\" rx=\"6\"/>\n{body}</svg>\n"
    )
}

/// Draws one row, whose title has its baseline at `y`. The bars begin at 0, and the best is on top.
fn panel(comparison: &Comparison, ours: &str, x: usize, y: usize) -> String {
    let mut values: Vec<&(String, f64)> = comparison.values.iter().filter(|(_, value)| value.is_finite()).collect();
    values.sort_by(|(_, a), (_, b)| a.total_cmp(b));
    let largest = values.last().map_or(1.0, |(_, value)| *value);
    let note = match comparison.unit {
        Unit::Time(one) => format!("µs of CPU time per {one}; less is better"),
        Unit::Wait => "median waiting time in ms; less is better".to_owned(),
        Unit::P99 => "99th percentile of the latency in µs; less is better".to_owned(),
        Unit::Bytes => {
            values.reverse();
            "GB per second of CPU time; more is better".to_owned()
        }
    };
    let mut svg = text("title", x, y, comparison.title) + &text("note", x, y + LINE - 2, &note);
    for (line, (name, value)) in (2..).zip(values) {
        let (left, y) = (x + NAME_WIDTH, y + line * LINE);
        let width = (value / largest * BAR_WIDTH_MAX).round() as usize;
        let class = if name == ours { "ours" } else { "peer" };
        svg += &text("name", x, y, name);
        svg += &format!("<rect class=\"{class}\" x=\"{left}\" y=\"{}\" width=\"{width}\" height=\"13\"/>\n", y - 11);
        svg += &text("value", left + width + 6, y, &number(*value));
    }
    svg
}

fn text(class: &str, x: usize, y: usize, content: &str) -> String {
    let content = content.replace('&', "&amp;").replace('<', "&lt;");
    format!("<text class=\"{class}\" x=\"{x}\" y=\"{y}\">{content}</text>\n")
}
