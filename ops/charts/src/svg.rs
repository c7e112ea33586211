//! Draws the axes and the series with plotters.

use std::io;

use plotters::coord::cartesian::Cartesian2d;
use plotters::prelude::{
    ChartBuilder, ChartContext, Circle, Color as _, DrawingAreaErrorKind, IntoDrawingArea as _, IntoFont as _,
    LineSeries, Polygon, RGBColor, SVGBackend,
};

use crate::chart::{Chart, Point, Series, SeriesStyle};
use crate::quantity::Quantity;
use crate::ruler::Ruler;

/// Number of colours that a page can define.
pub const COLORS: u8 = 8;
/// Plotters writes only fixed colours, so the drawing uses stand-ins, which are then replaced. This one is the colour of the text.
const TEXT: RGBColor = RGBColor(0, 1, 0);
/// Plotters divides this by 1.24, which gives 12 pixels.
const FONT_SIZE: f64 = 14.88;
/// Pixels that a character of a label needs at most.
const CHARACTER: u32 = 8;
/// Least distances between two ticks, in pixels.
const X_STEP: u32 = 80;
const Y_STEP: u32 = 36;
const TICK: u32 = 4;
const MARGIN_TOP: u32 = 8;
const MARGIN_RIGHT: u32 = 28;
const X_LABELS: u32 = 24;
/// Smallest size that leaves room beside the labels.
const MIN_SIZE: (u32, u32) = (200, 80);

type Canvas<'a, 'b> = ChartContext<'a, SVGBackend<'b>, Cartesian2d<Ruler, Ruler>>;
type Drawn<T> = Result<T, DrawingAreaErrorKind<io::Error>>;

/// Returns an `svg` element, and the pixels in it at which `places` lie.
pub fn draw(chart: &Chart, width: u32, places: &[(f64, f64)]) -> (String, Vec<(i32, i32)>) {
    let mut svg = String::new();
    let size = (width.max(MIN_SIZE.0), chart.height.max(MIN_SIZE.1));
    let pixels = draw_into(&mut svg, chart, size, places).expect("writing to a string cannot fail");
    let themed = |svg: String, color| svg.replace(&format!("\"#0000{color:02X}\""), &format!("\"var(--c{color})\""));
    ((0..COLORS).fold(svg, themed).replace("\"#000100\"", "\"currentColor\""), pixels)
}

fn draw_into(svg: &mut String, chart: &Chart, size: (u32, u32), places: &[(f64, f64)]) -> Drawn<Vec<(i32, i32)>> {
    let points = || chart.series.iter().flat_map(|series| &series.points);
    let highest = |point: &Point| match chart.y.quantity {
        Quantity::Share if point.y <= 1.0 => (point.y + point.error).min(1.0),
        _ => point.y + point.error,
    };
    let heights = points().flat_map(|point| [point.y, highest(point)]);
    let y = Ruler::new(&chart.y, heights, ((size.1 - MARGIN_TOP - X_LABELS) / Y_STEP).min(5));
    let longest = y.labels().map(|label| label.chars().count()).max().unwrap_or_default().min(12);
    let y_labels = longest as u32 * CHARACTER + 2 * TICK;
    let x = Ruler::new(&chart.x, points().map(|point| point.x), (size.0 - y_labels - MARGIN_RIGHT) / X_STEP);

    let root = SVGBackend::with_string(svg, size).into_drawing_area();
    let mut canvas = ChartBuilder::on(&root)
        .margin_top(MARGIN_TOP)
        .margin_right(MARGIN_RIGHT)
        .x_label_area_size(X_LABELS)
        .y_label_area_size(y_labels)
        .build_cartesian_2d(x, y)?;
    canvas
        .configure_mesh()
        .disable_x_mesh()
        .bold_line_style(TEXT.mix(0.18))
        .axis_style(TEXT.mix(0.45))
        .set_all_tick_mark_size(TICK)
        .label_style(("inherit", FONT_SIZE).into_font().color(&TEXT))
        .draw()?;
    for series in &chart.series {
        draw_series(&mut canvas, series)?;
    }
    root.present()?;
    Ok(places.iter().map(|place| canvas.backend_coord(place)).collect())
}

fn draw_series(canvas: &mut Canvas<'_, '_>, series: &Series) -> Drawn<()> {
    let color = RGBColor(0, 0, series.color % COLORS);
    let floor = canvas.y_range().start.max(0.0);
    for run in series.points.split(Point::is_gap).filter(|run| !run.is_empty()) {
        let line = || run.iter().map(|point| (point.x, point.y));
        if series.style == SeriesStyle::Dots || run.len() == 1 {
            let radius = if series.style == SeriesStyle::Dots { 5 } else { 2 };
            canvas.draw_series(line().map(|place| Circle::new(place, radius, color.filled())))?;
            continue;
        }
        let is_area = series.style == SeriesStyle::Area;
        if is_area || run.iter().any(|point| point.error > 0.0) {
            let above = run.iter().map(|point| (point.x, point.y + point.error));
            let below = run.iter().rev().map(|point| (point.x, if is_area { floor } else { point.y - point.error }));
            canvas.draw_series([Polygon::new(above.chain(below).collect::<Vec<_>>(), color.mix(0.25))])?;
        }
        canvas.draw_series(LineSeries::new(line(), color.stroke_width(2)))?;
    }
    Ok(())
}
