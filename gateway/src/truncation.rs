//! Shortens a history that exceeds the model's context.
//!
//! Each cut changes the beginning of the prompt, whose KV cache must then be computed again. A cut therefore removes a quarter at once, and the
//! following turns use the same cut for as long as they fit.
//!
//! The system and developer messages that open a conversation are its *leading* instructions, which no cut removes. Later ones leave
//! together with their turn.

use std::collections::HashSet;

use crate::item::{Item, ItemBody, Speaker, ToolOutput};

/// What an image weighs, in bytes of text.
const IMAGE_BYTES: usize = 4096;

/// Counts the leading instructions of a history that has no gap.
pub fn leading(items: &[&Item]) -> usize {
    items.iter().take_while(|item| item.body.is_instruction()).count()
}

pub fn bodies<'a>(items: &[&'a Item]) -> Vec<&'a ItemBody> {
    items.iter().map(|item| &item.body).collect()
}

/// Selects the items from `cut` and from the last compaction on. That compaction always stays, and so do the leading instructions, the
/// tools, and the task of an agent that is cut within its run.
pub fn kept_indices(items: &[&Item], leading: usize, cut: usize) -> Vec<usize> {
    let compaction = last_compaction(items);
    let cut = cut.max(compaction).min(items.len());
    let bodies = bodies(items);
    let task = last_question(&bodies[..cut])
        .filter(|task| task.start >= compaction && !begins_with_question(&bodies[cut..]))
        .unwrap_or_default();
    let mut last_tools = None;
    let stays = |index: &usize| match bodies[*index] {
        _ if *index >= cut => true,
        body @ ItemBody::AdditionalTools { .. } => last_tools.replace(body) != Some(body) || *index < leading,
        body => *index < leading || task.contains(index) || (*index == compaction && body.is_compaction()),
    };
    (0..items.len()).filter(stays).collect()
}

/// Returns 0 if there is none.
pub fn last_compaction(items: &[&Item]) -> usize {
    items.iter().rposition(|item| item.body.is_compaction()).unwrap_or(0)
}

/// Returns the cut to try after `cut`, or `None` if only the last step is left.
pub fn next_cut(items: &[&Item], leading: usize, cut: usize) -> Option<usize> {
    let cut = cut.max(leading).max(last_compaction(items));
    let rest = bodies(items.get(cut..)?);
    let quarter = rest.iter().map(|body| weight(body)).sum::<usize>() / 4;
    let mut removed = 0;
    let mut last = None;
    for index in 1..rest.len() {
        removed += weight(rest[index - 1]);
        if removed > 0 && begins_step(&rest, index) {
            last = Some(cut + index);
            if removed >= quarter {
                break;
            }
        }
    }
    last
}

/// A cut separates neither a call from its result, nor instructions from what follows them. `index` must not be 0.
pub fn begins_step(bodies: &[&ItemBody], index: usize) -> bool {
    let before = bodies[index - 1];
    if before.is_instruction() {
        return false;
    }
    let is_answer = |body: &ItemBody| matches!(body, ItemBody::Message { role: Speaker::Assistant, .. });
    match bodies[index..].iter().find(|body| !body.is_instruction()) {
        Some(next) if is_question(next) => true,
        Some(next) if next.is_result() => false,
        _ => before.is_result() || (is_answer(before) && !bodies[index].is_call()),
    }
}

pub fn is_question(body: &ItemBody) -> bool {
    matches!(body, ItemBody::Message { role: Speaker::User, .. })
}

pub fn begins_with_question(bodies: &[&ItemBody]) -> bool {
    bodies.iter().find(|body| !body.is_instruction()).is_some_and(|body| is_question(body))
}

/// Finds the user's last message, together with the instructions directly before it.
pub fn last_question(bodies: &[&ItemBody]) -> Option<std::ops::Range<usize>> {
    let index = bodies.iter().rposition(|body| is_question(body))?;
    let instructions = bodies[..index].iter().rev().take_while(|body| body.is_instruction()).count();
    Some(index - instructions..index + 1)
}

/// Returns the last cut that keeps the items from `turn` on, and the calls that they answer.
pub fn last_cut(bodies: &[&ItemBody], turn: usize) -> usize {
    let mut wanted: HashSet<_> = bodies[turn..].iter().filter_map(|body| body.answered_call()).collect();
    let mut cut = turn;
    for (index, body) in bodies[..turn].iter().enumerate().rev() {
        if body.is_compaction() {
            return if wanted.is_empty() { cut } else { index };
        }
        let precedes_call = cut < turn && cut == index + 1 && body.is_from_model();
        if body.call_id().is_some_and(|id| wanted.remove(id)) || precedes_call {
            cut = index;
        }
    }
    cut
}

/// Estimates what removing an item saves.
pub fn weight(body: &ItemBody) -> usize {
    match body {
        ItemBody::AdditionalTools { .. } | ItemBody::Compaction { .. } => 0,
        ItemBody::FunctionCall { arguments: text, .. }
        | ItemBody::FunctionCallOutput { output: ToolOutput::Text(text), .. } => 1 + text.len(),
        _ if body.parts().is_empty() && (body.is_call() || body.is_result()) => {
            serde_json::to_vec(body).map_or(1, |json| json.len())
        }
        _ => 1 + body.parts().iter().map(|part| part.text().map_or(IMAGE_BYTES, str::len)).sum::<usize>(),
    }
}
