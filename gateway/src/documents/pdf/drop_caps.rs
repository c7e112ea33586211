//! Joins the large initial of a paragraph with the rest of its word.

use super::line::Glyph;

/// A drop cap is at least this many times as large as its paragraph's text.
const DROP_CAP_SIZE: f64 = 2.;
/// This is a fraction of the drop cap's size.
const MAX_DROP_CAP_GAP: f64 = 0.2;

/// Moves each initial that hangs into its paragraph up to the first line.
pub fn raise(glyphs: &mut [Glyph]) {
    for index in 1..glyphs.len() {
        let (before, [initial, next, ..]) = glyphs.split_at_mut(index - 1) else { break };
        if initial.size > DROP_CAP_SIZE * next.size
            && (next.size..initial.size).contains(&(initial.base - next.base))
            && initial.gap_to(next).abs() < MAX_DROP_CAP_GAP
            && initial.text.starts_with(char::is_uppercase)
            && next.text.starts_with(char::is_alphabetic)
            && before.last().is_none_or(|last| !last.is_level_with(initial))
        {
            *initial = Glyph { text: initial.text.clone(), left: initial.left, right: next.left, ..next.clone() };
        }
    }
}
