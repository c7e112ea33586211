//! Makes the text of users safe to print.

/// Escapes the characters that could move the cursor, command the terminal, reorder the line or hide in it.
pub fn printable(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    for c in text.chars() {
        if c.is_control() || is_hidden(c) {
            shown.extend(c.escape_default());
        } else {
            shown.push(c);
        }
    }
    shown
}

/// Does what [`printable`] does, but keeps the line ends. This is the last guard for a whole message or report.
pub fn printable_lines(text: &str) -> String {
    text.split('\n').map(printable).collect::<Vec<_>>().join("\n")
}

/// Does for JSON what [`printable_lines`] does for text, without changing its value. `serde_json` escapes only the characters below a space.
pub fn printable_json(json: &str) -> String {
    let mut shown = String::with_capacity(json.len());
    for c in json.chars() {
        if (c > ' ' && c.is_control()) || is_hidden(c) {
            shown += &format!("\\u{:04x}", u32::from(c));
        } else {
            shown.push(c);
        }
    }
    shown
}

/// Whether a character is an empty space, a byte order mark, a separator of lines or a change of direction. The joiners are not,
/// because Persian words and emoji need them.
pub(crate) fn is_hidden(c: char) -> bool {
    matches!(c, '\u{61c}' | '\u{200b}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{2069}' | '\u{feff}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_is_not_text_is_escaped() {
        assert_eq!(printable("\x1b[31m\u{9b}\n\u{202e}\u{feff}"), r"\u{1b}[31m\u{9b}\n\u{202e}\u{feff}");
        assert_eq!(printable("Zoë's 会话 \"a\\b\" 👩\u{200d}🔬"), "Zoë's 会话 \"a\\b\" 👩\u{200d}🔬");
        assert_eq!(printable_lines("a\r\nb\x07\n"), "a\\r\nb\\u{7}\n");
        assert_eq!(printable_json("[\n\"é\x7f\u{9b}\u{202e}\"]"), "[\n\"é\\u007f\\u009b\\u202e\"]");
    }
}
