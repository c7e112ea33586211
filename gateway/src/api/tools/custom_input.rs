//! The input of a custom tool, which the model writes as `{"input": "..."}`. A patch can take minutes, so it is decoded while it arrives.

use serde_json::{Map, Value};

/// The string must begin within this many bytes.
const MAX_OPENING: usize = 256;
/// A pair of surrogates.
const LONGEST_ESCAPE: usize = 12;

#[derive(Default)]
pub struct InputDecoder {
    /// The arguments that are not decoded yet.
    rest: String,
    has_begun: bool,
}

impl InputDecoder {
    /// Returns the text that this piece of the arguments completes.
    pub fn push(&mut self, piece: &str) -> String {
        self.rest.push_str(piece);
        let Some(start) = self.has_begun.then_some(0).or_else(|| self.opening()) else { return String::new() };
        let mut text = String::new();
        let mut rest = &self.rest[start..];
        loop {
            let plain;
            (plain, rest) = rest.split_at(rest.find(['"', '\\']).unwrap_or(rest.len()));
            text.push_str(plain);
            let Some((character, length)) = escape(rest) else { break };
            text.push(character);
            rest = &rest[length..];
        }
        self.rest.drain(..self.rest.len() - rest.len());
        self.has_begun = true;
        text
    }

    /// Returns the remaining text. Arguments of another form are passed on, so that the tool can tell the model what is wrong.
    pub fn finish(self) -> String {
        if self.has_begun {
            return self.rest.rsplit_once('"').filter(|_| self.rest.starts_with('\\')).unwrap_or_default().0.to_owned();
        }
        let fields: Map<_, _> = serde_json::from_str(&self.rest).unwrap_or_default();
        let input = fields.get("input").or(fields.values().next().filter(|_| fields.len() == 1));
        input.and_then(Value::as_str).map_or(self.rest, str::to_owned)
    }

    fn opening(&self) -> Option<usize> {
        let head = &self.rest[..self.rest.floor_char_boundary(MAX_OPENING)];
        let rest =
            ["{", "\"input\"", ":", "\""].iter().try_fold(head, |rest, word| rest.trim_start().strip_prefix(word))?;
        Some(head.len() - rest.len())
    }
}

pub fn whole(arguments: &str) -> String {
    let mut decoder = InputDecoder::default();
    decoder.push(arguments) + &decoder.finish()
}

/// Returns the character and the length of a complete escape. A backslash that begins none stands for itself.
fn escape(text: &str) -> Option<(char, usize)> {
    text.strip_prefix('\\')?;
    let decode = |length| Some((serde_json::from_str(&format!("\"{}\"", text.get(..length)?)).ok()?, length));
    [2, 6, LONGEST_ESCAPE].into_iter().find_map(decode).or((text.len() >= LONGEST_ESCAPE).then_some(('\\', 1)))
}
