//! Gives glyphs the direction in which they are read, where that is not the one in which they are drawn.

use kurbo::{Affine, Rect};

use super::line::Glyph;
use super::span::MAX_LINE_SPACING;

/// These are multiples of the font size.
const IDEOGRAPH_ASCENT: f64 = 0.88;
const MAX_LETTER_GAP: f64 = 0.3;
const MAX_WORD_GAP: f64 = 0.8;

/// The degrees by which a curve turns from one glyph to the next.
const MAX_BEND: u16 = 30;

/// A font can mirror its glyphs back, so a page counts as mirrored only if its lines also follow each other upwards.
pub fn undo_mirroring(glyphs: &mut [Glyph], strokes: &mut [Rect]) {
    let breaks = glyphs.array_windows().filter(|[one, next]| !one.is_level_with(next));
    if breaks.map(|[one, next]| (next.base - one.base).signum()).sum::<f64>() >= 0. {
        return;
    }
    for glyph in glyphs {
        glyph.base = -glyph.base;
        glyph.degrees = (360 - glyph.degrees) % 360;
    }
    strokes.iter_mut().for_each(|stroke| *stroke = Affine::FLIP_Y.transform_rect_bbox(*stroke));
}

/// Lays text that follows a curve, as in a stamp, on a straight line.
pub fn straighten_curves(glyphs: &mut [Glyph]) {
    let continues = |one: &Glyph, next: &Glyph| {
        let bend = one.degrees.abs_diff(next.degrees);
        bend.min(360 - bend) <= MAX_BEND
            && one.place(one.right, 0., next.degrees).distance((next.left, next.base).into()) < MAX_WORD_GAP * one.size
    };
    for curve in glyphs.chunk_by_mut(continues).filter(|run| run.iter().any(|glyph| glyph.degrees != run[0].degrees)) {
        let degrees = curve[curve.len() / 2].degrees;
        let mut previous = curve[0].place(curve[0].left, 0., degrees);
        let (mut left, base) = previous.into();
        for glyph in curve {
            let start = glyph.place(glyph.left, 0., degrees);
            left += start.distance(previous);
            previous = start;
            *glyph = Glyph { degrees, left, right: left + glyph.right - glyph.left, base, ..glyph.clone() };
        }
    }
}

/// Many programs write Chinese and Japanese vertically by placing each glyph of a horizontal font below the last.
pub fn turn_vertical_writing(glyphs: &mut [Glyph]) {
    let is_below = |one: &Glyph, next: &Glyph| {
        one.degrees == next.degrees
            && (next.left - one.left).abs() < 0.7 * one.size
            && (0.3..MAX_LINE_SPACING).contains(&((next.base - one.base) / one.size))
    };
    let is_ideograph = |glyph: &Glyph| glyph.text.starts_with(|letter| ('\u{3000}'..='\u{9fff}').contains(&letter));
    let stacked: Vec<_> =
        glyphs.array_windows().filter(|[one, next]| is_below(one, next) && is_ideograph(one)).collect();
    if 2 * stacked.len() <= glyphs.len() {
        return;
    }
    let upright = stacked[stacked.len() / 2][0].degrees;
    let is_beside = |one: &Glyph, next: &Glyph| {
        one.degrees == next.degrees && one.is_level_with(next) && one.gap_to(next).abs() < MAX_LETTER_GAP
    };
    for run in glyphs.chunk_by_mut(|one, next| is_below(one, next) || is_beside(one, next)) {
        // Punctuation from a vertical font can leave a glyph on its own.
        let is_single = matches!(run, [glyph] if is_ideograph(glyph));
        for column in
            run.chunk_by_mut(is_below).filter(|each| each[0].degrees == upright && (is_single || each.len() > 1))
        {
            let base = -column[0].left.midpoint(column[0].right);
            for glyph in column {
                glyph.degrees = (upright + 90) % 360;
                glyph.left = glyph.base - IDEOGRAPH_ASCENT * glyph.size;
                glyph.right = glyph.left + glyph.size;
                glyph.base = base;
            }
        }
    }
}
