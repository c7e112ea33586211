//! Selects the items of a history that go into the prompt. A stored history can outgrow the context, so the model sees
//! only what truncation has left, with the last compaction item expanded to its content.

use std::borrow::Cow;
use std::collections::HashSet;
use std::sync::LazyLock;

use serde_json::json;

use super::prompt;
use super::tools::{Toolbox, to_function};
use crate::item::{Content, Item, ItemBody, Speaker, ToolOutput};
use crate::truncation::{self, weight};

/// Follows a summary, which is a user's message, because many chat templates insist that the roles alternate.
pub static ACKNOWLEDGEMENT: LazyLock<ItemBody> =
    LazyLock::new(|| ItemBody::text(Speaker::Assistant, "Understood.".to_owned()));
const OMISSION: &str = "[...]";

pub struct Visible<'a> {
    pub bodies: Vec<&'a ItemBody>,
    /// The indices of the leading instructions, in ascending order.
    leading: Vec<usize>,
}

impl<'a> Visible<'a> {
    pub fn new(items: &[&'a Item], leading: usize, cut: usize) -> Self {
        let kept = truncation::kept_indices(items, leading, cut);
        let kept: Vec<_> = kept.into_iter().map(|index| &items[index].body).collect();
        let (before, rest) = kept.split_at(kept.iter().position(|body| body.is_compaction()).unwrap_or(0));
        let Some((ItemBody::Compaction { carried, .. }, after)) = rest.split_first() else {
            return Self { bodies: kept, leading: (0..leading).collect() };
        };
        let (instructions, others) = carried.split_at(carried.iter().take_while(|body| body.is_instruction()).count());
        let mut bodies: Vec<_> = instructions.iter().collect();
        let mut kinds = HashSet::new();
        for &body in before {
            let is_first = kinds.insert(body.id_prefix());
            match bodies.iter().position(|other| other.id_prefix() == body.id_prefix()) {
                _ if carried.contains(body) || bodies.contains(&body) => {}
                // The client has a new version of its first message, or of its tools.
                Some(first) if is_first => bodies[first] = body,
                _ => bodies.push(body),
            }
        }
        // A summary in one part comes from release 0.4, which carried the instructions of all turns.
        let all_lead = others.first().is_some_and(|summary| summary.parts().len() > 1);
        let first_message = bodies.iter().position(|body| !is_tools(body));
        let leads = |index: &usize| {
            (all_lead && !is_tools(bodies[*index]))
                || Some(*index) == first_message
                || kept[..leading].contains(&bodies[*index])
        };
        let leading = (0..bodies.len()).filter(leads).collect();

        bodies.extend(others.first());
        let mut following: Vec<_> = others.iter().skip(1).collect();
        if cut > truncation::last_compaction(items) {
            // The turn that was open at the compaction is cut like any other.
            let is_task = !truncation::begins_with_question(after);
            following.retain(|body| is_tools(body) || (is_task && !body.is_from_model() && !body.is_result()));
        }
        following.extend(after);
        if following.first().is_some_and(|body| !body.is_from_model()) {
            bodies.push(&ACKNOWLEDGEMENT);
        }
        bodies.extend(following);
        Self { bodies, leading }
    }

    fn is_leading(&self, index: usize) -> bool {
        self.leading.binary_search(&index).is_ok()
    }

    pub fn leading_bytes(&self) -> usize {
        self.leading.iter().map(|index| weight(self.bodies[*index])).sum()
    }

    /// Whether an item outlasts a compaction.
    pub fn is_lasting(&self, index: usize) -> bool {
        self.is_leading(index) || is_tools(self.bodies[index])
    }

    /// Weighs what precedes `end` and could be summarized or abridged.
    pub fn history_bytes(&self, end: usize) -> usize {
        (0..end).filter(|index| !self.is_leading(*index)).map(|index| weight(self.bodies[index])).sum()
    }

    /// Shortens each item between the leading instructions and `turn` to about `max_bytes`.
    pub fn abridged(&self, turn: usize, max_bytes: usize, tools: &Toolbox) -> Vec<Cow<'a, ItemBody>> {
        let is_note = |index: usize| !self.is_lasting(index) && self.bodies[index].is_instruction();
        let indices: Vec<_> = (0..turn).collect();
        // Hundreds of short instructions in a row count as one long one.
        let runs = indices.chunk_by(|one, next| is_note(*one) && is_note(*next));
        let mut shortened = Vec::new();
        for run in runs {
            let bodies = &self.bodies[run[0]..][..run.len()];
            if self.is_lasting(run[0]) || bodies.iter().map(|body| weight(body)).sum::<usize>() <= max_bytes {
                shortened.extend(bodies.iter().copied().map(Cow::Borrowed));
            } else {
                let texts: Vec<_> = bodies.iter().map(|body| prompt::plain_text(body, tools)).collect();
                shortened.push(Cow::Owned(with_text(bodies[0], ends_of(&texts.join("\n\n"), max_bytes))));
            }
        }
        shortened.extend(self.bodies[turn..].iter().copied().map(Cow::Borrowed));
        shortened
    }

    /// Leaves only the leading instructions, the items from `turn` on, and what chat templates require before those.
    pub fn bare(&self, turn: usize) -> Vec<Cow<'a, ItemBody>> {
        let (history, current) = self.bodies.split_at(turn);
        let leading = self.leading.iter().filter_map(|index| history.get(*index));
        let mut bare: Vec<_> = leading.copied().map(Cow::Borrowed).collect();
        if !truncation::begins_with_question(current) {
            bare.push(Cow::Owned(ItemBody::text(Speaker::User, OMISSION.to_owned())));
        }
        let mut answered: HashSet<_> = current.iter().filter_map(|body| body.answered_call()).collect();
        let calls = history.iter().filter(|body| body.call_id().is_some_and(|id| answered.remove(id)));
        bare.extend(calls.map(|call| Cow::Owned(with_text(call, String::new()))));
        bare.extend(current.iter().copied().map(Cow::Borrowed));
        bare
    }
}

fn is_tools(body: &ItemBody) -> bool {
    matches!(body, ItemBody::AdditionalTools { .. })
}

/// Keeps both ends, since a request can precede or follow the text that it is about.
fn ends_of(text: &str, max_bytes: usize) -> String {
    if text.len() <= max_bytes {
        return text.to_owned();
    }
    let head = &text[..text.floor_char_boundary(max_bytes / 2)];
    let tail = &text[text.ceil_char_boundary(text.len() - max_bytes / 2)..];
    format!("{head}{OMISSION}{tail}")
}

/// Returns an item that takes the same place in a prompt.
fn with_text(body: &ItemBody, text: String) -> ItemBody {
    if let Some((call_id, (name, _))) = body.call_id().zip(to_function(body)) {
        let arguments = if text.is_empty() { json!({}) } else { json!({"abridged": text}) }.to_string();
        return ItemBody::FunctionCall { call_id: call_id.to_owned(), name, namespace: None, arguments };
    }
    match (body, body.answered_call()) {
        (_, Some(id)) => ItemBody::FunctionCallOutput { call_id: id.to_owned(), output: ToolOutput::Text(text) },
        (ItemBody::Message { role, .. }, _) => ItemBody::text(*role, text),
        _ => ItemBody::Reasoning { summary: Vec::new(), content: vec![Content::ReasoningText { text }] },
    }
}
