//! Joins the glyphs of a line into words. All distances are fractions of the font size.

use std::rc::Rc;

use kurbo::{Affine, Point, Vec2};
use unicode_bidi::{BidiClass, Level, ParagraphBidiInfo, bidi_class};
use unicode_normalization::UnicodeNormalization as _;
use unicode_normalization::char::is_combining_mark;

const WORD_GAP: f64 = 0.1;
/// The same where the baseline changes, as it does before an index.
const INDEX_GAP: f64 = 0.03;
const MAX_LETTER_SPACING: f64 = 0.4;
/// Programs imitate bold type by drawing a glyph again within this distance.
const OVERPRINT: f64 = 0.1;
const MAX_OVERPRINTS: usize = 32;
/// Directions are rounded to this many degrees, so that the skewed lines of a scan stay together.
const ANGLE_STEP: f64 = 15.;
/// An exponent is at most this large, and at least this far above the baseline.
const EXPONENT_SIZE: f64 = 0.9;
const EXPONENT_RISE: f64 = 0.15;
/// TeX draws accents as glyphs of their own.
const ACCENTS: [(&str, char); 13] = [
    ("`", '\u{300}'),
    ("´", '\u{301}'),
    ("ˆ", '\u{302}'),
    ("˜", '\u{303}'),
    ("¯", '\u{304}'),
    ("˘", '\u{306}'),
    ("˙", '\u{307}'),
    ("¨", '\u{308}'),
    ("˚", '\u{30a}'),
    ("˝", '\u{30b}'),
    ("ˇ", '\u{30c}'),
    ("¸", '\u{327}'),
    ("˛", '\u{328}'),
];

/// Its coordinates are those of the page when that is turned so that the text runs to the right. `base` grows downwards.
#[derive(Clone)]
pub struct Glyph {
    pub text: Rc<str>,
    pub degrees: u16,
    pub left: f64,
    pub right: f64,
    pub base: f64,
    pub size: f64,
    /// Whether it belongs to a field or another annotation.
    pub is_filled_in: bool,
}

impl Glyph {
    /// `width` is a multiple of `forward`.
    pub fn new(text: Rc<str>, start: Point, forward: Vec2, width: f64, size: f64) -> Self {
        let degrees = ((forward.angle().to_degrees() / ANGLE_STEP).round() * ANGLE_STEP).rem_euclid(360.);
        let axis = Vec2::from_angle(degrees.to_radians());
        let left = axis.dot(start.to_vec2());
        let right = left + axis.dot(forward) * width;
        Self {
            text,
            degrees: degrees as u16,
            left,
            right,
            base: axis.cross(start.to_vec2()),
            size,
            is_filled_in: false,
        }
    }

    pub fn extended(self, other: Self) -> Self {
        Self { left: self.left.min(other.left), right: self.right.max(other.right), ..self }
    }

    /// Returns the point at `x` and `height` above the baseline, in the coordinates of another direction.
    pub fn place(&self, x: f64, height: f64, degrees: u16) -> Point {
        let point = Point::new(x, self.base - height);
        let angle = f64::from(self.degrees) - f64::from(degrees);
        if degrees == self.degrees { point } else { Affine::rotate(angle.to_radians()) * point }
    }

    pub fn middle(&self, degrees: u16) -> Point {
        self.place(self.left.midpoint(self.right), 0.3 * self.size, degrees)
    }

    pub fn is_space(&self) -> bool {
        !self.text.is_empty() && self.text.bytes().all(|byte| byte == b' ')
    }

    pub fn is_level_with(&self, other: &Self) -> bool {
        (self.base - other.base).abs() < 0.5 * self.size.max(other.size).min(2. * self.size.min(other.size))
    }

    pub fn gap_to(&self, next: &Self) -> f64 {
        (next.left - self.right) / self.size.max(next.size)
    }

    fn is_raised_above(&self, other: &Self) -> bool {
        self.size < EXPONENT_SIZE * other.size && other.base - self.base > EXPONENT_RISE * other.size
    }

    fn is_mark(&self) -> bool {
        self.text.starts_with(is_combining_mark)
    }

    fn runs_leftwards(&self) -> bool {
        !self.text.is_ascii()
            && self.text.starts_with(|letter| matches!(bidi_class(letter), BidiClass::R | BidiClass::AL))
    }

    /// Returns this letter with the accent, if `accent` is one that is drawn over it.
    fn with_accent(&self, accent: &Self) -> Option<Self> {
        if !(self.left..self.right).contains(&accent.left.midpoint(accent.right)) {
            return None;
        }
        let mark = ACCENTS.iter().find(|entry| *entry.0 == *accent.text)?.1;
        let text: String = self.text.replace('ı', "i").chars().chain([mark]).nfc().collect();
        self.text.starts_with(char::is_alphabetic).then(|| Self { text: text.into(), ..self.clone() })
    }
}

pub fn is_right_to_left(glyphs: &[Glyph]) -> bool {
    let count = glyphs.iter().filter(|glyph| glyph.runs_leftwards()).count();
    count > 0 && 2 * count > glyphs.iter().filter(|glyph| glyph.text.starts_with(char::is_alphabetic)).count()
}

pub fn text_of(glyphs: Vec<Glyph>, is_page_right_to_left: bool) -> String {
    let mut glyphs = merge_stacked(glyphs);
    fill_fixed_pitch(&mut glyphs);
    // Sorting single glyphs would mix the letters of texts that overlap.
    let mut runs: Vec<_> =
        glyphs.chunk_by(|one, next| next.left >= one.left && (-0.5..0.2).contains(&one.gap_to(next))).collect();
    runs.retain(|run| run.iter().any(|glyph| !glyph.is_space()));
    runs.sort_by(|one, other| one[0].left.total_cmp(&other[0].left));
    let mut sorted = runs.concat();
    mark_exponents(&mut sorted);
    let mut parts = Vec::with_capacity(2 * sorted.len());
    let is_close = |one: &Glyph, next: &Glyph| {
        one.is_filled_in == next.is_filled_in
            && !one.is_space()
            && !next.is_space()
            && (-0.7..MAX_LETTER_SPACING).contains(&one.gap_to(next))
    };
    let phrases = sorted.chunk_by(is_close).filter(|phrase| !phrase[0].is_space());
    let draws_spaces = glyphs.iter().any(Glyph::is_space);
    let letter_spacing =
        phrases.clone().filter(|phrase| draws_spaces && is_word(phrase)).map(smallest_gap).fold(0., f64::max);
    for phrase in phrases {
        let word_gap = word_gap(phrase, letter_spacing);
        parts.extend([" ", &*phrase[0].text]);
        for [one, next] in phrase.array_windows() {
            let is_index = (one.base - next.base).abs() > 0.1 * one.size;
            let follows_note_mark = one.is_raised_above(next)
                && (one.text.ends_with(char::is_numeric)
                    && next.text.starts_with(|letter: char| letter.is_ascii_alphanumeric())
                    || one.left == phrase[0].left
                        && one.text.ends_with(char::is_lowercase)
                        && next.text.starts_with(char::is_uppercase));
            parts.extend(
                (follows_note_mark || one.gap_to(next) > if is_index { INDEX_GAP } else { word_gap }).then_some(" "),
            );
            parts.push(&next.text);
        }
    }
    if glyphs.iter().any(Glyph::runs_leftwards) {
        parts = in_logical_order(&parts, is_page_right_to_left || is_right_to_left(&glyphs));
    }
    parts.concat().trim().to_owned()
}

/// Keeps raised digits from becoming part of the number or word before them, which would turn 10³ into 103 and m² into m2.
fn mark_exponents(glyphs: &mut [Glyph]) {
    let superscript = |letter| "0123456789+-−–".chars().zip("⁰¹²³⁴⁵⁶⁷⁸⁹⁺⁻⁻⁻".chars()).find(|pair| pair.0 == letter);
    let raised =
        |glyph: &Glyph| glyph.text.chars().map(|letter| Some(superscript(letter)?.1)).collect::<Option<String>>();
    for index in 1..glyphs.len() {
        let (before, after) = glyphs.split_at_mut(index);
        let base = &before[index - 1];
        let is_digit = base.text.ends_with(|letter: char| letter.is_ascii_digit());
        if !is_digit && !base.text.ends_with(char::is_alphabetic) {
            continue;
        }
        let is_raised = |(next, one): &(&Glyph, &Glyph)| {
            next.is_raised_above(base) && one.gap_to(next) < 2. * WORD_GAP && !next.is_space()
        };
        let length = after.iter().zip([base].into_iter().chain(&*after)).take_while(is_raised).count();
        match after[..length].iter().map(raised).collect::<Option<Vec<_>>>() {
            Some(texts) => after.iter_mut().zip(texts).for_each(|(glyph, text)| glyph.text = text.into()),
            None if is_digit && raised(&after[0]).is_some() => after[0].text = format!("^{}", after[0].text).into(),
            None => {}
        }
    }
}

/// Even gaps between all letters are letter spacing. Between digits, they could be the cells of a table, unless the line
/// draws its spaces and spreads its letters as widely.
fn word_gap(phrase: &[Glyph], letter_spacing: f64) -> f64 {
    let smallest = smallest_gap(phrase);
    if smallest > 0. && (smallest < letter_spacing + WORD_GAP || is_word(phrase)) {
        smallest + WORD_GAP
    } else {
        WORD_GAP
    }
}

fn smallest_gap(phrase: &[Glyph]) -> f64 {
    phrase.array_windows().map(|[one, next]| one.gap_to(next)).fold(f64::MAX, f64::min)
}

fn is_word(phrase: &[Glyph]) -> bool {
    phrase.array_windows::<2>().any(|pair| pair.iter().all(|glyph| glyph.text.starts_with(char::is_alphabetic)))
}

/// If a line draws its spaces and places its letters at equal steps, the gaps after narrow letters do not part words.
fn fill_fixed_pitch(glyphs: &mut [Glyph]) {
    let [first, second, ..] = &*glyphs else { return };
    let pitch = second.left - first.left;
    let is_even =
        |[one, next]: &[Glyph; 2]| one.is_space() || (next.left - one.left - pitch).abs() < OVERPRINT * one.size;
    if (0.0..first.size).contains(&pitch)
        && glyphs.array_windows().all(is_even)
        && glyphs[1..glyphs.len() - 1].iter().any(Glyph::is_space)
    {
        glyphs
            .iter_mut()
            .filter(|glyph| glyph.text.starts_with(char::is_alphabetic))
            .for_each(|glyph| glyph.right = glyph.left + pitch);
    }
}

/// Returns the indices of equal glyphs in the same place, the earlier one first.
fn twins(glyphs: &[Glyph]) -> Vec<(usize, usize)> {
    let mut order: Vec<_> = glyphs.iter().enumerate().collect();
    order.sort_by(|one, other| one.1.left.total_cmp(&other.1.left));
    let mut twins = Vec::new();
    for (position, (index, glyph)) in order.iter().enumerate() {
        let reach = (OVERPRINT * glyph.size).min((glyph.right - glyph.left) / 2.);
        let near = order[position + 1..].iter().take_while(|other| other.1.left - glyph.left < reach);
        let equal = near.filter(|(_, other)| {
            (other.base - glyph.base).abs() < 2. * OVERPRINT * glyph.size && other.text == glyph.text
        });
        twins.extend(equal.take(MAX_OVERPRINTS).map(|(other, _)| (*index.min(other), *index.max(other))));
    }
    twins
}

pub fn without_overprints(glyphs: &[Glyph]) -> Vec<Glyph> {
    let twins = twins(glyphs);
    let continues = |one: &Glyph, next: &Glyph| !one.is_space() && one.gap_to(next).abs() < WORD_GAP;
    let mut word_of = Vec::with_capacity(glyphs.len());
    for word in glyphs.chunk_by(|one, next| continues(one, next) && !next.is_space()) {
        let end = word_of.len() + word.len();
        word_of.resize(end, word_of.len()..end);
    }
    // Printer drivers draw a page in bands, so the tall letters of a word can precede the whole word.
    let mut is_outgrown = vec![false; glyphs.len()];
    for &(first, second) in &twins {
        is_outgrown[first] |= word_of[first].len() < word_of[second].len();
    }
    let mut is_copy = vec![false; glyphs.len()];
    for (first, second) in twins {
        let is_fragment = word_of[first].clone().all(|index| is_outgrown[index]);
        is_copy[if is_fragment { first } else { second }] = true;
    }
    // A copy repeats a word from its start. A match further on is a coincidence between texts that overlap.
    for (index, [one, next]) in glyphs.array_windows().enumerate() {
        is_copy[index + 1] &= is_copy[index] || !continues(one, next);
    }
    glyphs.iter().zip(is_copy).filter(|(_, is_copy)| !is_copy).map(|(glyph, _)| glyph.clone()).collect()
}

fn merge_stacked(mut glyphs: Vec<Glyph>) -> Vec<Glyph> {
    glyphs.dedup_by(|next, one| {
        let joined = if &*one.text == "\u{338}" {
            // TeX strikes a relation out before it draws it.
            Some(Glyph { text: format!("{}\u{338}", next.text).nfc().collect::<String>().into(), ..next.clone() })
        } else if next.is_mark() && &*next.text != "\u{338}" && !one.is_space() {
            Some(Glyph {
                text: format!("{}{}", one.text, next.text).into(),
                right: one.right.max(next.right),
                ..one.clone()
            })
        } else if next.is_space() && one.text.chars().count() > 1 && next.left.midpoint(next.right) < one.right {
            // InDesign hides a space under each ligature.
            Some(one.clone())
        } else {
            next.with_accent(one).or_else(|| one.with_accent(next))
        };
        joined.map(|joined| *one = joined).is_some()
    });
    glyphs
}

/// Applying the bidirectional algorithm to displayed text undoes it. The letters of a ligature keep their order.
fn in_logical_order<'a>(parts: &[&'a str], is_right_to_left: bool) -> Vec<&'a str> {
    let initials: String = parts.iter().map(|part| part.chars().next().unwrap_or(' ')).collect();
    let info = ParagraphBidiInfo::new(&initials, Some(if is_right_to_left { Level::rtl() } else { Level::ltr() }));
    let order = ParagraphBidiInfo::reorder_visual(&info.reordered_levels_per_char(0..initials.len()));
    order.into_iter().map(|index| parts[index]).collect()
}
