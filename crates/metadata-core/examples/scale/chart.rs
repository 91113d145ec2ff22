//! A minimal SVG line chart renderer.

use std::fmt::Write;

const WIDTH: f64 = 860.0;
const HEIGHT: f64 = 440.0;
const LEFT: f64 = 84.0;
const RIGHT: f64 = 300.0;
const TOP: f64 = 48.0;
const BOTTOM: f64 = 58.0;
/// A palette that is safe for red-green colour blindness.
const COLOURS: [&str; 6] = ["#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#56b4e9"];

pub(crate) struct Axis {
    pub(crate) label: &'static str,
    pub(crate) from: f64,
    pub(crate) to: f64,
    pub(crate) scale: Scale,
    /// Tick positions and labels.
    pub(crate) ticks: Vec<(f64, String)>,
}

#[derive(Clone, Copy)]
pub(crate) enum Scale {
    Linear,
    Logarithmic,
}

impl Axis {
    /// The position of a value along the axis, from 0 to 1.
    fn fraction_of(&self, value: f64) -> f64 {
        let value = value.clamp(self.from, self.to);
        match self.scale {
            Scale::Linear => (value - self.from) / (self.to - self.from),
            Scale::Logarithmic => (value / self.from).ln() / (self.to / self.from).ln(),
        }
    }
}

pub(crate) struct Series {
    pub(crate) name: String,
    pub(crate) points: Vec<(f64, f64)>,
    pub(crate) dashed: bool,
}

pub(crate) struct Chart {
    pub(crate) title: &'static str,
    pub(crate) x: Axis,
    pub(crate) y: Axis,
    pub(crate) series: Vec<Series>,
}

impl Chart {
    pub(crate) fn svg(&self) -> String {
        let mut svg = String::new();
        // Writing to a string cannot fail.
        let _ = self.draw(&mut svg);
        svg
    }

    fn draw(&self, svg: &mut String) -> std::fmt::Result {
        writeln!(
            svg,
            r##"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}" font-family="sans-serif" font-size="13" fill="#222" role="img" aria-label="{title}">
<rect width="{WIDTH}" height="{HEIGHT}" fill="#fff"/>
<text x="{LEFT}" y="26" font-size="16" font-weight="bold">{title}</text>"##,
            title = self.title
        )?;
        self.draw_axes(svg)?;
        for (number, series) in self.series.iter().enumerate() {
            self.draw_series(svg, number, series)?;
        }
        writeln!(svg, "</svg>")
    }

    fn x_pixel(&self, value: f64) -> f64 {
        LEFT + self.x.fraction_of(value) * (WIDTH - LEFT - RIGHT)
    }

    fn y_pixel(&self, value: f64) -> f64 {
        HEIGHT - BOTTOM - self.y.fraction_of(value) * (HEIGHT - TOP - BOTTOM)
    }

    fn draw_axes(&self, svg: &mut String) -> std::fmt::Result {
        let (right, bottom) = (WIDTH - RIGHT, HEIGHT - BOTTOM);
        for (value, text) in &self.x.ticks {
            let x = self.x_pixel(*value);
            writeln!(
                svg,
                r##"<path d="M{x:.1} {TOP}V{bottom}" stroke="#ddd"/><text x="{x:.1}" y="{:.1}" text-anchor="middle">{text}</text>"##,
                bottom + 18.0
            )?;
        }
        for (value, text) in &self.y.ticks {
            let y = self.y_pixel(*value);
            writeln!(
                svg,
                r##"<path d="M{LEFT} {y:.1}H{right}" stroke="#ddd"/><text x="{:.1}" y="{:.1}" text-anchor="end">{text}</text>"##,
                LEFT - 8.0,
                y + 4.0
            )?;
        }
        let (middle_x, middle_y) = (f64::midpoint(LEFT, right), f64::midpoint(TOP, bottom));
        writeln!(
            svg,
            r##"<path d="M{LEFT} {TOP}V{bottom}H{right}" stroke="#222" fill="none"/>
<text x="{middle_x:.1}" y="{:.1}" text-anchor="middle">{}</text>
<text transform="translate(20 {middle_y:.1}) rotate(-90)" text-anchor="middle">{}</text>"##,
            HEIGHT - 14.0,
            self.x.label,
            self.y.label
        )
    }

    fn draw_series(&self, svg: &mut String, number: usize, series: &Series) -> std::fmt::Result {
        let colour = COLOURS[number % COLOURS.len()];
        let dash = if series.dashed { r#" stroke-dasharray="6 4""# } else { "" };
        let mut path = String::new();
        for (index, (x, y)) in series.points.iter().enumerate() {
            let step = if index == 0 { 'M' } else { 'L' };
            write!(path, "{step}{:.1} {:.1}", self.x_pixel(*x), self.y_pixel(*y))?;
        }
        writeln!(
            svg,
            r#"<path d="{path}" stroke="{colour}" stroke-width="2" fill="none"{dash}/>"#
        )?;
        for (x, y) in &series.points {
            let (x, y) = (self.x_pixel(*x), self.y_pixel(*y));
            writeln!(svg, r#"<circle cx="{x:.1}" cy="{y:.1}" r="3.5" fill="{colour}"/>"#)?;
        }
        let (x, y) = (WIDTH - RIGHT + 20.0, TOP + 14.0 + 24.0 * number as f64);
        writeln!(
            svg,
            r#"<path d="M{x:.1} {y:.1}h26" stroke="{colour}" stroke-width="2"{dash}/><text x="{:.1}" y="{:.1}">{}</text>"#,
            x + 34.0,
            y + 4.0,
            series.name
        )
    }
}
