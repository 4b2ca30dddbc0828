//! Small SVG plots for the pages that trials and benchmarks write: [`Lines`] and [`Bars`].
//!
//! A plot has its own white background, so it is readable in light and dark viewers.

use std::ops::Range;
use std::path::Path;

use folkmoot_terminal::exit::Error;
use plotters::coord::Shift;
use plotters::coord::ranged1d::{DefaultFormatting, KeyPointHint, Ranged};
use plotters::coord::types::RangedCoordf64;
use plotters::prelude::{
    ChartBuilder, Circle, Color, DrawingArea, DrawingAreaErrorKind, IntoDrawingArea, IntoFont, LineSeries, RGBColor,
    Rectangle, SVGBackend, Text, TextStyle, WHITE,
};
use plotters::style::text_anchor::{HPos, Pos, VPos};

type Canvas<'a> = DrawingArea<SVGBackend<'a>, Shift>;
type Drawn = Result<(), DrawingAreaErrorKind<std::io::Error>>;

const WIDTH: i32 = 640;
const INK: RGBColor = RGBColor(36, 41, 47);
const GRID: RGBColor = RGBColor(225, 228, 232);
/// The palette of Okabe and Ito. Readers with color blindness can tell these colors apart.
const COLORS: [RGBColor; 6] = [
    RGBColor(0, 114, 178),
    RGBColor(213, 94, 0),
    RGBColor(0, 158, 115),
    RGBColor(204, 121, 167),
    RGBColor(230, 159, 0),
    RGBColor(86, 180, 233),
];

/// An axis with its label, which names the unit: `Axis::Log("cells")`.
#[derive(Debug, Clone, Copy)]
pub enum Axis<'a> {
    /// Starts at zero.
    Linear(&'a str),
    /// Leaves out values that are not positive.
    Log(&'a str),
}

/// A plot with one line for each series.
#[derive(Debug, Clone)]
pub struct Lines<'a> {
    pub title: &'a str,
    pub x: Axis<'a>,
    pub y: Axis<'a>,
    /// The name of each line in the legend, and its points as `(x, y)`.
    pub series: Vec<(String, Vec<(f64, f64)>)>,
}

/// A plot with one horizontal bar for each value. All bars start at zero.
#[derive(Debug, Clone)]
pub struct Bars<'a> {
    pub title: &'a str,
    pub unit: &'a str,
    pub bars: Vec<Bar>,
}

#[derive(Debug, Clone)]
pub struct Bar {
    pub name: String,
    pub value: f64,
    /// Bars of the same group have the same color.
    pub group: usize,
}

impl Lines<'_> {
    /// A line with more points has no markers.
    const MARKERS_MAX: usize = 16;

    pub fn write(&self, path: &Path) -> Result<(), Error> {
        write(path, self.title, 340, |canvas| self.draw(canvas))
    }

    fn draw(&self, canvas: &Canvas) -> Drawn {
        let shown = |points: &[(f64, f64)]| -> Vec<(f64, f64)> {
            points.iter().copied().filter(|(x, y)| self.x.shows(*x) && self.y.shows(*y)).collect()
        };
        let (xs, ys): (Vec<f64>, Vec<f64>) = self.series.iter().flat_map(|(_, points)| shown(points)).unzip();
        let mut chart = ChartBuilder::on(canvas)
            .margin(8)
            .margin_top(self.legend(canvas)? + 18)
            .margin_right(24)
            .x_label_area_size(42)
            .y_label_area_size(64)
            .build_cartesian_2d(Scale::new(self.x, &xs), Scale::new(self.y, &ys))?;
        chart
            .configure_mesh()
            .x_desc(self.x.label())
            .y_desc(self.y.label())
            .x_label_formatter(&|value| short(*value))
            .y_label_formatter(&|value| short(*value))
            .label_style(font(15))
            .axis_style(INK)
            .bold_line_style(GRID)
            .draw()?;
        for ((_, points), color) in self.series.iter().zip(COLORS.iter().cycle()) {
            let points = shown(points);
            if points.len() <= Self::MARKERS_MAX {
                chart.draw_series(points.iter().map(|point| Circle::new(*point, 3, color.filled())))?;
            }
            chart.draw_series(LineSeries::new(points, color.stroke_width(2)))?;
        }
        Ok(())
    }

    /// Draws the legend under the title, where it hides no line. Returns the height of its last row.
    fn legend(&self, canvas: &Canvas) -> Result<i32, DrawingAreaErrorKind<std::io::Error>> {
        let mut x = 12;
        let mut y = 42;
        for ((name, _), color) in self.series.iter().zip(COLORS.iter().cycle()) {
            let width = text_width(name) + 32;
            if x > 12 && x + width > WIDTH {
                x = 12;
                y += 18;
            }
            canvas.draw(&Rectangle::new([(x, y - 2), (x + 14, y + 2)], color.filled()))?;
            text(canvas, name, (x + 19, y), 15, HPos::Left)?;
            x += width;
        }
        Ok(y)
    }
}

impl Bars<'_> {
    const TOP: i32 = 50;
    const ROW: i32 = 24;

    pub fn write(&self, path: &Path) -> Result<(), Error> {
        write(path, self.title, Self::TOP + Self::ROW * self.bars.len() as i32, |canvas| self.draw(canvas))
    }

    fn draw(&self, canvas: &Canvas) -> Drawn {
        let left = self.bars.iter().map(|bar| text_width(&bar.name)).max().unwrap_or(0) + 20;
        let room = f64::from(WIDTH - left - text_width(self.unit) - 64);
        let largest = self.bars.iter().map(|bar| bar.value).fold(f64::MIN_POSITIVE, f64::max);
        for (bar, y) in self.bars.iter().zip((Self::TOP..).step_by(Self::ROW as usize)) {
            let right = left + ((bar.value / largest * room) as i32).max(1);
            text(canvas, &bar.name, (left - 8, y), 15, HPos::Right)?;
            canvas.draw(&Rectangle::new([(left, y - 8), (right, y + 8)], COLORS[bar.group % COLORS.len()].filled()))?;
            text(canvas, &format!("{} {}", short(bar.value), self.unit), (right + 6, y), 15, HPos::Left)?;
        }
        Ok(())
    }
}

fn write(path: &Path, title: &str, height: i32, draw: impl FnOnce(&Canvas) -> Drawn) -> Result<(), Error> {
    let canvas = SVGBackend::new(path, (WIDTH as u32, height as u32)).into_drawing_area();
    let drawn = canvas.fill(&WHITE).and_then(|()| text(&canvas, title, (12, 18), 18, HPos::Left));
    let drawn = drawn.and_then(|()| draw(&canvas)).and_then(|()| canvas.present());
    drawn.map_err(|error| Error::Failed(format!("cannot write {}: {error}", path.display())))
}

fn font(size: u32) -> TextStyle<'static> {
    ("sans-serif", size).into_font().color(&INK)
}

fn text(canvas: &Canvas, text: &str, at: (i32, i32), size: u32, anchor: HPos) -> Drawn {
    canvas.draw(&Text::new(text, at, font(size).pos(Pos::new(anchor, VPos::Center))))
}

/// An estimate in pixels. The viewer chooses the font.
fn text_width(text: &str) -> i32 {
    text.chars().count() as i32 * 13 / 2
}

/// Writes a number with three digits at most: `0.25`, `12.5 k`, `5 M`.
pub fn short(value: f64) -> String {
    let (value, suffix) = match value.abs() {
        size if size >= 1e9 => (value / 1e9, " G"),
        size if size >= 1e6 => (value / 1e6, " M"),
        size if size >= 1e4 => (value / 1e3, " k"),
        _ => (value, ""),
    };
    let decimals = (2.0 - value.abs().log10().floor()).clamp(0.0, 6.0) as usize;
    let digits = format!("{value:.decimals$}");
    let digits = if decimals > 0 { digits.trim_end_matches('0').trim_end_matches('.') } else { &digits };
    format!("{digits}{suffix}")
}

impl<'a> Axis<'a> {
    fn label(self) -> &'a str {
        let (Self::Linear(label) | Self::Log(label)) = self;
        label
    }

    fn shows(self, value: f64) -> bool {
        value.is_finite() && (value > 0.0 || matches!(self, Self::Linear(_)))
    }
}

/// The range of an axis, and its ticks.
struct Scale {
    log: bool,
    range: Range<f64>,
}

impl Scale {
    fn new(axis: Axis, values: &[f64]) -> Self {
        let low = values.iter().copied().reduce(f64::min).unwrap_or(1.0);
        let high = values.iter().copied().reduce(f64::max).unwrap_or(1.0);
        match axis {
            Axis::Linear(_) => Self { log: false, range: low.min(0.0)..if high > 0.0 { high * 1.05 } else { 1.0 } },
            Axis::Log(_) => Self { log: true, range: low / 1.6..high * 1.6 },
        }
    }
}

impl Ranged for Scale {
    type FormatOption = DefaultFormatting;
    type ValueType = f64;

    fn map(&self, value: &f64, pixels: (i32, i32)) -> i32 {
        let place = |value: f64| if self.log { value.ln() } else { value };
        RangedCoordf64::from(place(self.range.start)..place(self.range.end)).map(&place(*value), pixels)
    }

    fn key_points<Hint: KeyPointHint>(&self, hint: Hint) -> Vec<f64> {
        if hint.weight().allow_light_points() {
            return Vec::new();
        }
        if !self.log {
            return RangedCoordf64::from(self.range()).key_points(8_usize);
        }
        let steps: &[f64] = if self.range.end / self.range.start > 2_000.0 { &[1.0] } else { &[1.0, 2.0, 5.0] };
        let ticks = (-9..=12).flat_map(|power| steps.iter().map(move |step| step * 10_f64.powi(power)));
        ticks.filter(|tick| self.range.contains(tick)).collect()
    }

    fn range(&self) -> Range<f64> {
        self.range.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_have_three_digits_at_most() {
        let numbers = [0.0, 0.25, 0.000_5, 1.0, 100.0, 1_234.4, 12_540.0, 5e6].map(short);
        assert_eq!(numbers, ["0", "0.25", "0.0005", "1", "100", "1234", "12.5 k", "5 M"]);
    }
}
