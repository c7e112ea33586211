//! Lets a turn continue a long history without reading all of it. A *bookmark* records which items the model still
//! sees, and the digests by which a resent history is recognized. These are stored formats: only add fields.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::keys::Keyring;
use crate::ids::Key;
use crate::item::{Content, ItemBody};

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Bookmark {
    /// Stays first, because the index `responses_by_history` finds it by its position.
    pub digests: Digests,
    /// What is left after the last compaction.
    #[serde(skip_serializing_if = "is_default")]
    pub whole: Excerpt,
    /// What the model saw, if the history was truncated.
    #[serde(skip_serializing_if = "is_default")]
    pub truncated: Option<Excerpt>,
    /// The number of items since the cut, without reasoning, which locates the cut in a history that a client resends.
    #[serde(skip_serializing_if = "is_default")]
    pub seen: Option<usize>,
    /// Reasoning before this ordinal is no part of the history, because the client has resent it without.
    #[serde(skip_serializing_if = "is_default")]
    pub reasoning_from: i64,
}

/// The items from an ordinal on, and single ones before it.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Excerpt {
    pub kept: Vec<i64>,
    pub from: i64,
    /// The ordinal of the history's first item that is no instruction, once something is left out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first_turn: Option<i64>,
}

/// Identify a history. Many clients drop the reasoning, so it has a digest of its own.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Digests {
    pub messages: Key,
    #[serde(skip_serializing_if = "is_default")]
    pub reasoning: Key,
}

impl Bookmark {
    /// Takes the digests of the same messages as a client has resent them, and drops the stored reasoning if that differs.
    pub fn adopt(&mut self, digests: Digests, length: i64) {
        if self.digests.reasoning != digests.reasoning {
            self.digests = digests;
            self.reasoning_from = length;
        }
    }

    /// For a history that has lost an item: no resent one equals it, and it is read from its beginning once.
    pub fn unknown() -> Self {
        Self { digests: Digests { messages: Key::random(), reasoning: Key::default() }, ..Self::default() }
    }
}

impl Digests {
    /// Leaves out what clients change when they send an item back: ids, summaries, log probabilities, the types of text parts, and the
    /// spacing of arguments.
    pub fn add(&mut self, keys: &Keyring, item: &ItemBody) {
        let json = || serde_json::to_vec(item).unwrap_or_default();
        let next = |kind: &[u8], fields: &[&[u8]]| keys.digest(&[&[kind, &self.messages.0], fields].concat());
        match item {
            ItemBody::Reasoning { content, .. } => {
                let json = json!({"type": "reasoning", "summary": [], "content": content}).to_string();
                self.reasoning = next(b"reasoning", &[&self.reasoning.0, json.as_bytes()]);
            }
            // A client may drop all that precedes it.
            ItemBody::Compaction { .. } => {
                *self = Self { messages: keys.digest(&[b"compaction", &json()]), ..Self::default() }
            }
            ItemBody::Message { role, content } if content.iter().all(is_plain) => {
                let texts: Vec<_> = content.iter().filter_map(Content::text).map(str::as_bytes).collect();
                self.messages = next(&serde_json::to_vec(role).unwrap_or_default(), &texts);
            }
            ItemBody::FunctionCall { call_id, name, namespace, arguments } => {
                let compact = serde_json::from_str::<Value>(arguments)
                    .map_or_else(|_| arguments.clone(), |json| json.to_string());
                let fields: Vec<_> =
                    [call_id, name, &compact].into_iter().chain(namespace).map(String::as_bytes).collect();
                self.messages = next(b"call", &fields);
            }
            _ => self.messages = next(b"item", &[&json()]),
        }
    }
}

fn is_plain(part: &Content) -> bool {
    matches!(part, Content::InputText { .. } | Content::OutputText { .. })
}

pub fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
