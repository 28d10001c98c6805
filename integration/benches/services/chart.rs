//! Draws ratios as an SVG bar chart with one panel per column.
//!
//! The background is transparent and the colours are mid-tones, because an embedded image cannot
//! know the page's theme.

const TEXT: &str = "#768390";
const MUTED: &str = "#8c96a3";
const ACCENT: &str = "#2f81f7";

/// The width of the row labels, of a panel, and of a bar of ratio 1.
const LABELS: usize = 156;
const PANEL: usize = 166;
const BAR: f64 = 116.0;
/// The height of the titles and of a row.
const TITLES: usize = 32;
const ROW: usize = 28;

/// One bar in each panel.
pub(crate) struct Row {
    pub(crate) name: &'static str,
    pub(crate) is_highlighted: bool,
    /// The lower quartile, median and upper quartile of each column.
    pub(crate) quartiles: Vec<[f64; 3]>,
}

/// Returns the SVG document. Its texts are not escaped.
pub(crate) fn draw(caption: &str, titles: &[&str], rows: &[Row]) -> String {
    let (width, height) = (LABELS + PANEL * titles.len(), TITLES + ROW * rows.len() + 26);
    let left = |column: usize| LABELS + PANEL * column;
    let mut lines = vec![
        format!(
            r#"<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" viewBox="0 0 {width} {height}" role="img" font-family="system-ui, Helvetica, Arial, sans-serif" font-size="13" fill="{TEXT}">"#
        ),
        format!("<title>{caption}</title>"),
    ];
    for (column, title) in titles.iter().enumerate() {
        lines
            .push(format!(r#"<text x="{}" y="18" font-weight="600">{title}</text>"#, left(column)));
    }
    for (n, row) in rows.iter().enumerate() {
        let (colour, style) = if row.is_highlighted {
            (ACCENT, format!(r#" fill="{ACCENT}" font-weight="600""#))
        } else {
            (MUTED, String::new())
        };
        lines.push(format!(r#"<g transform="translate(0 {})"{style}>"#, TITLES + ROW * n));
        lines.push(format!(
            r#"<text x="{}" y="14" text-anchor="end">{}</text>"#,
            LABELS - 12,
            row.name
        ));
        for (column, quartiles) in row.quartiles.iter().enumerate() {
            let (x, ratio) = (left(column) as f64, quartiles[1]);
            let [low, middle, high] = quartiles.map(|ratio| ratio.min(1.0) * BAR);
            let bar = format!(r#"<rect x="{x}" y="2" height="15" rx="3" fill="{colour}""#);
            lines.extend([
                format!(r#"{bar} width="{BAR}" opacity=".18"/>"#),
                format!(r#"{bar} width="{middle:.1}"/>"#),
                format!(
                    r#"<path d="M{:.1} 20.5H{:.1}" stroke="{colour}" stroke-width="2" stroke-linecap="round"/>"#,
                    x + low,
                    x + high
                ),
                format!(r#"<text x="{}" y="14">{ratio:.2}</text>"#, x + BAR + 6.0),
            ]);
        }
        lines.push("</g>".into());
    }
    lines
        .push(format!(r#"<text x="{LABELS}" y="{}" font-size="12">{caption}</text>"#, height - 10));
    lines.join("\n") + "\n</svg>\n"
}
