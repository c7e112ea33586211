//! The pieces of lines that the layout puts in order.

use kurbo::Rect;

use super::line::Glyph;
use super::rules::Cell;

/// These are multiples of the font size.
pub const MAX_LINE_SPACING: f64 = 1.7;
pub const MIN_PROSE_WIDTH: f64 = 8.;

/// Glyphs that were drawn one after the other, close together on a line.
#[derive(Clone, Copy)]
pub struct Span<'a> {
    pub glyphs: &'a [Glyph],
    /// A glyph of the main text, rather than an index.
    pub typical: &'a Glyph,
    pub area: Rect,
    pub is_number: bool,
    pub cell: Option<&'a Cell>,
}

impl<'a> Span<'a> {
    pub fn new(glyphs: &'a [Glyph]) -> Option<Self> {
        let visible = || glyphs.iter().filter(|glyph| !glyph.is_space());
        let typical = visible().max_by(|one, other| one.size.total_cmp(&other.size))?;
        let areas =
            visible().map(|glyph| Rect::new(glyph.left, typical.base - 0.6 * typical.size, glyph.right, typical.base));
        let count = |is_kind: fn(char) -> bool| glyphs.iter().filter(|glyph| glyph.text.starts_with(is_kind)).count();
        let is_number = count(char::is_numeric) > count(char::is_alphabetic);
        Some(Self { glyphs, typical, area: areas.reduce(|all, area| all.union(area))?, is_number, cell: None })
    }

    pub fn ends_with(&self, marks: &[char]) -> bool {
        self.glyphs.iter().rfind(|glyph| !glyph.is_space()).is_some_and(|glyph| glyph.text.ends_with(marks))
    }

    /// Whether a sentence seems to continue in `next`.
    pub fn wraps_into(&self, next: &Self) -> bool {
        self.flows_into(next)
            && !self.is_number
            && !self.ends_with(&['.', ';', '。'])
            && next.glyphs[0].text.starts_with(|letter: char| letter.is_alphabetic() && !letter.is_uppercase())
    }

    /// Whether `next` is the following line of the same paragraph.
    pub fn flows_into(&self, next: &Self) -> bool {
        let shared = self.area.x1.min(next.area.x1) - self.area.x0.max(next.area.x0);
        shared > MIN_PROSE_WIDTH * self.typical.size
            && (0.0..MAX_LINE_SPACING * self.typical.size).contains(&(next.area.y1 - self.area.y1))
    }
}

pub fn bounds<'a>(spans: impl Iterator<Item = &'a Span<'a>>) -> Option<Rect> {
    spans.map(|span| span.area).reduce(|all, area| all.union(area))
}
