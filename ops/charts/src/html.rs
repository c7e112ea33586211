//! A chart as HTML: its titles, its legend, the drawing, and the values that the script shows on pointing.

use crate::chart::{Chart, Point, Series};
use crate::svg;

/// The style sheet that a page with charts needs.
pub const STYLE: &str = include_str!("charts.css");
/// The script that shows values on pointing. It also serves charts that are inserted later.
pub const SCRIPT: &str = include_str!("charts.js");

/// The drawings of a responsive chart: the class by which the style sheet chooses one, and its width.
const WIDTHS: [(&str, u32); 4] = [("chart-xs", 350), ("chart-s", 490), ("chart-m", 670), ("chart-l", 890)];

/// Makes any text safe as the content of an element, or as a quoted attribute.
pub fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;").replace('\'', "&#39;")
}

impl Chart {
    /// Returns a `figure` element for a container with this width in pixels.
    pub fn html(&self, width: u32) -> String {
        self.figure(&[("", width)])
    }

    /// Returns a `figure` element for a page that cannot draw again. It holds several drawings, and shows the one that suits the
    /// width of its container, from 300 to 1,000 pixels. In a wider one, the drawing is enlarged.
    pub fn responsive_html(&self) -> String {
        self.figure(&WIDTHS)
    }

    fn figure(&self, widths: &[(&str, u32)]) -> String {
        let (places, texts): (Vec<_>, Vec<_>) = self.values().into_iter().unzip();
        let x_title = escape(&self.x.title);
        let y_title = escape(&self.y.title);
        let drawing = |(class, width): &(&str, u32)| {
            let (svg, pixels) = svg::draw(self, *width, &places);
            let pixels = pixels.iter().map(|(x, y)| format!("{x},{y}")).collect::<Vec<_>>().join(" ");
            let by = if self.x.is_time() { "time" } else { &x_title };
            let start = format!(
                "<svg class=\"{class}\" tabindex=\"0\" role=\"slider\" aria-label=\"{y_title} by {by}\" aria-valuemin=\"0\" \
                 aria-valuemax=\"{}\" aria-valuenow=\"0\" data-pixels=\"{pixels}\"",
                places.len().saturating_sub(1)
            );
            svg.replacen("<svg", &start, 1)
        };
        let key = |series: &Series| {
            format!("<span><i class=\"chart-c{}\"></i>{}</span>", series.color % svg::COLORS, escape(&series.name))
        };
        let texts: Vec<_> = texts.iter().map(|text| escape(&text.replace(['\n', '\r'], " "))).collect();
        let resting = match texts.last() {
            Some(newest) if self.x.is_time() => newest,
            Some(_) => "Point at the chart to see its values.",
            None => "",
        };
        format!(
            "<figure class=\"chart{}\" data-texts=\"{}\"><figcaption><b>{y_title}</b>{}</figcaption>{}\
             <p>{x_title}</p><output aria-live=\"off\" data-resting=\"{resting}\">{resting}</output></figure>",
            if self.x.is_time() { " chart-time" } else { "" },
            texts.join("\n"),
            self.series.iter().map(key).collect::<String>(),
            widths.iter().map(drawing).collect::<String>(),
        )
    }

    /// Returns the places that can be pointed at, from left to right, each with its text.
    fn values(&self) -> Vec<((f64, f64), String)> {
        let mut points: Vec<(&Series, &Point)> =
            self.series.iter().flat_map(|series| series.points.iter().map(move |point| (series, point))).collect();
        points.retain(|(_, point)| !point.is_gap());
        points.sort_by(|(_, a), (_, b)| a.x.total_cmp(&b.x));
        let x = self.x.quantity;
        let y = self.y.quantity;
        let value = |together: &[(&Series, &Point)]| {
            let (series, point) = together[0];
            let text = if self.x.is_time() {
                let each = together.iter().map(|(series, point)| {
                    point.text.clone().unwrap_or_else(|| format!("{} {}", series.name, y.show(point.y)))
                });
                format!("{}: {}", x.show(point.x), each.collect::<Vec<_>>().join(", "))
            } else {
                let usual = || format!("{}: {} at {}", series.name, y.show(point.y), x.show(point.x));
                point.text.clone().unwrap_or_else(usual)
            };
            ((point.x, together.iter().map(|(_, point)| point.y).fold(point.y, f64::max)), text)
        };
        points.chunk_by(|(_, a), (_, b)| self.x.is_time() && a.x == b.x).map(value).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Axis, Quantity};

    fn chart(x: Axis, series: Vec<Series>) -> Chart {
        Chart { x, y: Axis::linear("hits", Quantity::Share), series, height: 200 }
    }

    #[test]
    fn the_text_of_users_stays_text() {
        let name = "\"><img src=x>";
        let series = Series::dots(name, 0, [Point::new(1.0, 0.5), Point::new(2.0, 0.5).text(name)]);
        let x = Axis::log(name, Quantity::Count);
        let y = Axis::linear(name, Quantity::Share);
        let html = Chart { x, y, series: vec![series], height: 200 }.responsive_html();
        assert!(!html.contains("<img") && html.contains("&quot;&gt;&lt;img src=x&gt;: 50 % at 1\n"), "{html}");
    }

    #[test]
    fn a_line_has_the_colour_of_the_page_and_breaks_at_gaps() {
        let heights = [0.0, 1.0, f64::NAN, 0.5, f64::NAN, 0.2, 0.4];
        let points = heights.iter().zip(0..).map(|(y, x)| Point::new(f64::from(x), *y).error(0.1));
        let html = chart(Axis::linear("size", Quantity::Count), vec![Series::line("a", 3, points)]).html(400);
        let drawn = |tag: &str| html.lines().filter(|l| l.starts_with(tag) && l.contains("var(--c3)")).count();
        assert_eq!((drawn("<polyline"), drawn("<polygon"), drawn("<circle")), (2, 2, 1), "{html}");
        assert!(!html.contains("=\"#") && !html.contains("style=") && !html.contains("120 %"), "{html}");
    }

    #[test]
    fn a_time_chart_spans_its_data_and_shows_all_series_of_a_time() {
        let series = |name, y| Series::area(name, 0, [Point::new(100.0, 0.0), Point::new(160.0, y)]);
        let html = chart(Axis::time(3600), vec![series("all", 1.0), series("some", 0.25)]).html(400);
        assert!(html.contains("data-texts=\"01:01:40: all 0 %, some 0 %\n01:02:40: all 100 %, some 25 %\""), "{html}");
        // The lower left and the upper right corner.
        assert!(html.contains("data-pixels=\"48,175 371,8\""), "{html}");
    }

    #[test]
    fn a_chart_without_points_or_room_has_its_axes() {
        for x in [Axis::time(0), Axis::log("size", Quantity::Bytes), Axis::linear("cost", Quantity::Dollars)] {
            assert!(chart(x, Vec::new()).html(0).contains("100 %"));
        }
    }
}
