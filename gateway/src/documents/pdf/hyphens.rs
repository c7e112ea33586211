//! Joins the words that are hyphenated at the end of a line.

use std::collections::HashSet;

/// Stands for such a hyphen and its line break until the whole document is known. No font yields this character.
pub const BREAK: char = '\u{ad}';
/// A program that divides words does so at least once in this many lines.
const LINES_PER_BREAK: usize = 40;
/// Shorter words are also common as syllables.
const MIN_PART_LENGTH: usize = 4;

/// A hyphen stays if the document never spells the word without it, and suggests that the word is a compound.
pub fn resolve(text: &str) -> String {
    let is_border = |letter: char| !letter.is_alphabetic();
    let parts: Vec<_> = text.split(BREAK).collect();
    let mut resolved = parts[0].to_owned();
    if parts.len() == 1 {
        return resolved;
    }
    let lowercase = text.to_lowercase();
    let mut words: HashSet<_> = lowercase.split(|letter| is_border(letter) && !matches!(letter, '-' | BREAK)).collect();
    words.extend(words.clone().into_iter().flat_map(|word| word.split('-')));
    let occurs = |word: &str| words.contains(word.to_lowercase().as_str());
    let halves: Vec<_> = parts
        .array_windows()
        .map(|[before, after]| {
            [before.rsplit(is_border).next(), after.split(is_border).next()].map(Option::unwrap_or_default)
        })
        .collect();
    let divides_words =
        LINES_PER_BREAK * halves.len() > text.lines().count() || halves.iter().any(|halves| occurs(&halves.concat()));
    for (halves, after) in halves.iter().zip(&parts[1..]) {
        let are_words = halves.iter().all(|half| half.chars().count() >= MIN_PART_LENGTH && occurs(half));
        if (!divides_words || are_words || occurs(&halves.join("-"))) && !occurs(&halves.concat()) {
            resolved += "-\n";
        }
        resolved += after;
    }
    resolved
}
