//! Writes fractions and stacked indices on the line that they belong to. All distances are fractions of the font size.

use std::ops::Range;

use kurbo::Rect;

use super::line::{self, Glyph};
use super::rules::Rules;

/// The bar of a fraction lies between these heights above the baseline.
const AXIS: [f64; 2] = [0.15, 0.4];
/// A bar starts this close to the glyph before it, and ends this close to the longer of its terms.
const MAX_BAR_GAP: f64 = 0.6;
const MAX_TERM_HEIGHT: f64 = 1.3;
const MAX_INDEX_GAP: f64 = 0.25;
const MAX_INDEX_HEIGHT: f64 = 0.7;
const INDEX_SIZES: Range<f64> = 0.45..0.85;
const MAX_INDEX_GLYPHS: usize = 10;
const MAX_TERM_GLYPHS: usize = 200;

/// Replaces each fraction and each pair of indices by one glyph.
pub fn flattened(mut glyphs: &[Glyph], rules: &Rules) -> Vec<Glyph> {
    let mut flat = Vec::with_capacity(glyphs.len());
    while let [glyph, rest @ ..] = glyphs {
        flat.push(glyph.clone());
        glyphs = rest;
        if rest.first().is_some_and(|next| next.base < glyph.base)
            && let Some((text, count)) = fraction(glyph, rest, rules).or_else(|| indices(glyph, rest))
        {
            let whole = Glyph { text: text.into(), left: glyph.right, ..glyph.clone() };
            flat.push(Glyph { right: right_end(&rest[..count]), ..whole });
            glyphs = &rest[count..];
        }
    }
    flat
}

/// Returns the text of a fraction at the start of `glyphs`, and the number of its glyphs.
fn fraction(before: &Glyph, glyphs: &[Glyph], rules: &Rules) -> Option<(String, usize)> {
    let Glyph { right, base, size, .. } = *before;
    let [bottom, top] = AXIS.map(|height| base - height * size);
    let gap = MAX_BAR_GAP * size;
    let (start, end) = rules.crossing(Rect::new(right, top, right + gap, bottom)).find(|bar| bar.0 >= right)?;
    let is_near = |glyph: &Glyph| {
        (start..end).contains(&glyph.left.midpoint(glyph.right)) && (glyph.base - base).abs() < MAX_TERM_HEIGHT * size
    };
    let above = leading(glyphs, |glyph| is_near(glyph) && glyph.base < bottom)?;
    let below = leading(&glyphs[above.len()..], |glyph| is_near(glyph) && glyph.base > base)?;
    let count = above.len() + below.len();
    (end - right_end(&glyphs[..count]) < gap).then(|| (format!(" {}/{}", term(above), term(below)), count))
}

/// The same for an upper index that stands over a lower one.
fn indices(symbol: &Glyph, glyphs: &[Glyph]) -> Option<(String, usize)> {
    let is_index = |glyph: &Glyph| {
        INDEX_SIZES.contains(&(glyph.size / symbol.size))
            && (glyph.base - symbol.base).abs() < MAX_INDEX_HEIGHT * symbol.size
    };
    let upper = leading(glyphs, |glyph| is_index(glyph) && glyph.base < symbol.base)?;
    let lower = leading(&glyphs[upper.len()..], |glyph| is_index(glyph) && glyph.base > symbol.base)?;
    let is_attached =
        |index: &[Glyph]| symbol.gap_to(&index[0]).abs() < MAX_INDEX_GAP && index.len() <= MAX_INDEX_GLYPHS;
    if symbol.is_space() || !is_attached(upper) || !is_attached(lower) {
        return None;
    }
    let power = term(upper);
    let sign = if power.starts_with('′') { "" } else { "^" };
    Some((format!("{}{sign}{power}", line::text_of(lower.to_vec(), false)), upper.len() + lower.len()))
}

fn leading(glyphs: &[Glyph], belongs: impl Fn(&Glyph) -> bool) -> Option<&[Glyph]> {
    let run = &glyphs[..glyphs.iter().take(MAX_TERM_GLYPHS).take_while(|glyph| belongs(glyph)).count()];
    run.iter().any(|glyph| !glyph.is_space()).then_some(run)
}

fn right_end(glyphs: &[Glyph]) -> f64 {
    glyphs.iter().map(|glyph| glyph.right).fold(f64::MIN, f64::max)
}

fn term(glyphs: &[Glyph]) -> String {
    let text = line::text_of(glyphs.to_vec(), false);
    let is_enclosed = text.starts_with('(') && text.find(')') == Some(text.len() - 1);
    let is_single = glyphs.len() == 1 || text.chars().all(|letter| letter.is_numeric() || letter == '′');
    if is_single || is_enclosed { text } else { format!("({text})") }
}
