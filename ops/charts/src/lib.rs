//! The charts of the console and of the planner's report, as HTML with inline SVG that plotters draws.
//!
//! A page includes [`STYLE`] and [`SCRIPT`] once, and defines the colours `--c0` to `--c7` of the series for each of its themes. Axes
//! take the colour of the surrounding text. The script only shows the values under the pointer or the arrow keys, so a page is
//! readable without it. No element has a `style` attribute, which a strict content security policy would refuse.
//!
//! ```text
//! let hits = Series::line("hit rate", 2, [Point::new(1e9, 0.25).error(0.01), Point::new(4e9, 0.5).text("enough")]);
//! let (x, y) = (Axis::log("size of the cache", Quantity::Bytes), Axis::linear("hits", Quantity::Share));
//! let html = Chart { x, y, series: vec![hits], height: 260 }.responsive_html();
//! ```
//!
//! `chart` describes a chart, `quantity` writes numbers with their units, `ruler` chooses the ticks, `svg` draws, and `html` adds
//! the legend and the values.

mod chart;
mod html;
mod quantity;
mod ruler;
mod svg;

pub use self::chart::{Axis, Chart, Point, Series};
pub use self::html::{SCRIPT, STYLE, escape};
pub use self::quantity::Quantity;
