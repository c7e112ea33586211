//! Joins the words that are hyphenated at the end of a line.

use std::collections::HashSet;

/// Stands for such a hyphen and its line break until the whole document is known. No font yields this character.
pub const BREAK: char = '\u{ad}';

/// A hyphen stays if the document spells the word with it elsewhere, and never without it.
pub fn resolve(text: &str) -> String {
    let is_border = |letter: char| !letter.is_alphabetic();
    let parts: Vec<_> = text.split(BREAK).collect();
    let mut resolved = parts[0].to_owned();
    if parts.len() == 1 {
        return resolved;
    }
    let lowercase = text.to_lowercase();
    let words: HashSet<_> = lowercase.split(|letter| is_border(letter) && letter != '-').collect();
    for [before, after] in parts.array_windows() {
        let head = before.rsplit(is_border).next().unwrap_or_default();
        let tail = after.split(is_border).next().unwrap_or_default();
        let occurs_with = |joint| words.contains([head, tail].join(joint).to_lowercase().as_str());
        if occurs_with("-") && !occurs_with("") {
            resolved += "-\n";
        }
        resolved += after;
    }
    resolved
}
