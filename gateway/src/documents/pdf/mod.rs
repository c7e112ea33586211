//! Turns a PDF into text, or into the reason why its text would be wrong.
//!
//! `hayro` parses the file. [`page`] places the glyphs, [`font`] finds their characters, and [`layout`] puts them in reading order.

mod blocks;
mod direction;
mod drop_caps;
mod encoding;
mod fields;
mod font;
mod formulas;
mod grid;
mod hyphens;
mod layout;
mod line;
mod objects;
mod page;
mod rules;
mod span;

use std::char::REPLACEMENT_CHARACTER;

use hayro_syntax::{DecryptionError, LoadPdfError, Pdf};

const MAX_PAGES: usize = 2000;
/// Icons and the parts of formulas often have no character, so a few unreadable words are only marked.
const MAX_UNREADABLE_PERCENT: usize = 1;
/// The characters that one missing letter spoils.
const WORD_LENGTH: usize = 5;
const NO_TEXT: &str = "[This page has no readable text.]";
const DAMAGED: &str = "is a damaged PDF. Export it again";

/// An error continues the sentence "The file …".
pub fn text_of(bytes: Vec<u8>) -> Result<String, String> {
    let pdf = Pdf::new(bytes).map_err(|error| match error {
        LoadPdfError::Decryption(DecryptionError::PasswordProtected) => "is a PDF with a password. Remove that",
        LoadPdfError::Decryption(_) => "is a PDF whose encryption the gateway cannot read. Remove that",
        LoadPdfError::Invalid => DAMAGED,
    })?;
    let catalog = objects::intact_catalog(&pdf).ok_or(DAMAGED)?;
    let count = pdf.pages().len();
    if !(1..=MAX_PAGES).contains(&count) {
        return Err(format!("has {count} readable pages, and a PDF must have 1 to {MAX_PAGES}"));
    }
    let mut interpreter = page::Interpreter::new(&catalog);
    let mut pages = Vec::with_capacity(count);
    for (number, page) in (1..).zip(pdf.pages().iter()) {
        let (glyphs, strokes) = interpreter.draw(page).ok_or_else(|| {
            format!("is a PDF whose fonts or structure are damaged on page {number}. Export it again")
        })?;
        pages.push(layout::text_of(glyphs, &strokes));
    }
    check_characters(&pages)?;
    let pages: Vec<_> =
        pages.iter().map(|page| if page.contains(char::is_alphanumeric) { page.trim() } else { NO_TEXT }).collect();
    let empty = pages.iter().filter(|page| **page == NO_TEXT).count();
    if 2 * empty > count {
        return Err(format!("has no text on {empty} of {count} pages, so it is probably a scan. Run OCR on it first"));
    }
    Ok(hyphens::resolve(&pages.join("\n\n")))
}

fn check_characters(pages: &[String]) -> Result<(), String> {
    let all: usize = pages.iter().map(|page| page.chars().filter(|letter| !letter.is_whitespace()).count()).sum();
    let lost: Vec<_> = pages.iter().map(|page| unreadable(page)).collect();
    let total: usize = lost.iter().sum();
    match lost.iter().position(|count| *count > 0) {
        Some(first) if 100 * total > MAX_UNREADABLE_PERCENT * all => Err(format!(
            "has fonts that do not name their characters, first on page {}: {total} of {all} characters are unreadable, and the limit is {MAX_UNREADABLE_PERCENT} %. Run OCR on it, or send its text instead",
            first + 1
        )),
        _ => Ok(()),
    }
}

/// Counts the characters of the words that lack one. A single glyph is taken for a bullet or an icon, unless such glyphs prevail.
fn unreadable(page: &str) -> usize {
    let is_unknown = |letter: char| letter == REPLACEMENT_CHARACTER || font::is_private(letter);
    let unknown = page.matches(is_unknown).count();
    if unknown == 0 || unknown > page.matches(char::is_alphanumeric).count() {
        return unknown;
    }
    let words = page.split(|letter: char| !letter.is_alphanumeric() && !is_unknown(letter) && letter != hyphens::BREAK);
    let lost = |word: &str| {
        let first = word.chars().next().filter(|letter| font::is_private(*letter));
        let word = word.trim_start_matches(first.as_slice());
        let lost = WORD_LENGTH * word.matches(REPLACEMENT_CHARACTER).count() + word.matches(font::is_private).count();
        // The digits around a sign, as in 25±2, stay readable.
        lost.min(word.chars().filter(|letter| !letter.is_numeric()).count())
    };
    words.filter(|word| word.chars().count() > 1).map(lost).sum()
}
