//! What a chart shows.

use crate::quantity::Quantity;

/// Series on two axes, whose ranges fit the data.
#[derive(Clone, Debug)]
pub struct Chart {
    /// The horizontal axis.
    pub x: Axis,
    /// The vertical axis. Its title stands above the chart, beside the legend.
    pub y: Axis,
    /// Later series are drawn over earlier ones.
    pub series: Vec<Series>,
    /// Height in pixels, without the titles and the legend.
    pub height: u32,
}

/// The title, unit and scale of an axis.
#[derive(Clone, Debug)]
pub struct Axis {
    pub(crate) title: String,
    pub(crate) quantity: Quantity,
    pub(crate) is_log: bool,
}

impl Axis {
    /// Creates a linear axis, which includes zero.
    pub fn linear(title: impl Into<String>, quantity: Quantity) -> Self {
        Self { title: title.into(), quantity, is_log: false }
    }

    /// Creates a logarithmic axis. Values that are not positive are drawn at its lower end.
    pub fn log(title: impl Into<String>, quantity: Quantity) -> Self {
        Self { is_log: true, ..Self::linear(title, quantity) }
    }

    /// Creates an axis for Unix times in seconds, from the first point to the last. Pointing at a time shows all series at once.
    pub fn time(utc_offset_s: i32) -> Self {
        Self::linear("", Quantity::Clock { utc_offset_s })
    }

    pub(crate) fn is_time(&self) -> bool {
        matches!(self.quantity, Quantity::Clock { .. })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SeriesStyle {
    Line,
    Area,
    Dots,
}

/// Points with one name in the legend. `color` is the number N of the page's colour `--cN`, from 0 to 7.
#[derive(Clone, Debug)]
pub struct Series {
    pub(crate) name: String,
    pub(crate) color: u8,
    pub(crate) style: SeriesStyle,
    pub(crate) points: Vec<Point>,
}

impl Series {
    /// Creates a line through the points, within a band if they have errors.
    pub fn line(name: impl Into<String>, color: u8, points: impl IntoIterator<Item = Point>) -> Self {
        Self { name: name.into(), color, style: SeriesStyle::Line, points: points.into_iter().collect() }
    }

    /// Creates a line with a shaded area below it.
    pub fn area(name: impl Into<String>, color: u8, points: impl IntoIterator<Item = Point>) -> Self {
        Self { style: SeriesStyle::Area, ..Self::line(name, color, points) }
    }

    /// Creates unconnected dots.
    pub fn dots(name: impl Into<String>, color: u8, points: impl IntoIterator<Item = Point>) -> Self {
        Self { style: SeriesStyle::Dots, ..Self::line(name, color, points) }
    }
}

/// One value of a series.
#[derive(Clone, Debug)]
pub struct Point {
    pub(crate) x: f64,
    pub(crate) y: f64,
    pub(crate) error: f64,
    pub(crate) text: Option<String>,
}

impl Point {
    /// Creates a point. If a coordinate is not finite, it is a gap in its line.
    pub fn new(x: f64, y: f64) -> Self {
        Self { x, y, error: 0.0, text: None }
    }

    /// Sets how far the true value can be above or below `y`.
    #[must_use]
    pub fn error(self, error: f64) -> Self {
        Self { error, ..self }
    }

    /// Sets what pointing shows, instead of the name of the series and the coordinates.
    #[must_use]
    pub fn text(self, text: impl Into<String>) -> Self {
        Self { text: Some(text.into()), ..self }
    }

    pub(crate) fn is_gap(&self) -> bool {
        !(self.x.is_finite() && self.y.is_finite())
    }
}
