//! The result of reading a file.

const MAX_TEXT_BYTES: usize = 8 << 20;

/// The text of a file, or the reason for refusing it.
pub type Reading = Result<String, String>;

pub fn within_limit(text: String) -> Reading {
    match text.len() {
        ..=MAX_TEXT_BYTES => Ok(text),
        bytes => Err(format!("has {bytes} bytes of text, and the limit is {MAX_TEXT_BYTES}. Split it")),
    }
}
