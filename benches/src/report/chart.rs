//! Bar charts as one SVG image. Every panel has a linear scale of its own, which begins at zero.

pub struct Panel {
    pub title: &'static str,
    pub more_is_better: bool,
    pub bars: Vec<Bar>,
}

pub struct Bar {
    pub label: &'static str,
    pub is_ours: bool,
    pub value: f64,
    /// The value with its unit.
    pub text: String,
}

const COLUMNS: usize = 2;
const MARGIN: usize = 16;
const PANEL_WIDTH: usize = 400;
const PANEL_HEIGHT: usize = 124;
const LABEL_WIDTH: usize = 88;
const BAR_WIDTH_MAX: f64 = 220.0;
const LINE_HEIGHT: usize = 21;

/// `captions` are lines below the panels. The background is opaque, so that the text can be read on a dark page.
pub fn svg(panels: &[Panel], captions: &[String]) -> String {
    let panels_end = MARGIN + panels.len().div_ceil(COLUMNS) * PANEL_HEIGHT;
    let (width, height) =
        (2 * MARGIN + COLUMNS * PANEL_WIDTH, panels_end + captions.len() * LINE_HEIGHT + MARGIN);
    let mut image = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{width}\" height=\"{height}\" viewBox=\"0 0 {width} {height}\" \
         font-family=\"sans-serif\" font-size=\"13\" fill=\"#1f2328\">\n\
         <title>Our datastore beside etcd and kine</title>\n\
         <rect width=\"{width}\" height=\"{height}\" rx=\"6\" fill=\"#ffffff\"/>\n"
    );
    for (n, panel) in panels.iter().enumerate() {
        image += &draw(panel, MARGIN + n % COLUMNS * PANEL_WIDTH, MARGIN + n / COLUMNS * PANEL_HEIGHT);
    }
    for (n, caption) in captions.iter().enumerate() {
        let (y, caption) = (panels_end + 12 + n * LINE_HEIGHT, escaped(caption));
        image +=
            &format!("<text x=\"{MARGIN}\" y=\"{y}\" font-size=\"11\" fill=\"#59636e\">{caption}</text>\n");
    }
    image + "</svg>\n"
}

fn draw(panel: &Panel, left: usize, top: usize) -> String {
    let better = if panel.more_is_better { "more" } else { "less" };
    let mut drawn = format!(
        "<text x=\"{left}\" y=\"{}\" font-weight=\"bold\">{} ({better} is better)</text>\n",
        top + 12,
        escaped(panel.title)
    );
    let largest = panel.bars.iter().map(|bar| bar.value).fold(f64::MIN_POSITIVE, f64::max);
    for (n, bar) in panel.bars.iter().enumerate() {
        let (x, y) = (left + LABEL_WIDTH, top + (n + 1) * LINE_HEIGHT);
        let width = (bar.value / largest * BAR_WIDTH_MAX).round() as usize;
        let (baseline, end) = (y + 12, x + width + 6);
        let colour = if bar.is_ours { "#1f6feb" } else { "#9aa4af" };
        drawn += &format!(
            "<text x=\"{left}\" y=\"{baseline}\">{}</text>\
             <rect x=\"{x}\" y=\"{y}\" width=\"{width}\" height=\"15\" fill=\"{colour}\"/>\
             <text x=\"{end}\" y=\"{baseline}\">{}</text>\n",
            escaped(bar.label),
            escaped(&bar.text)
        );
    }
    drawn
}

fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;")
}
