//! Shortens a history that exceeds the model's context.
//!
//! Each cut changes the beginning of the prompt, whose KV cache must then be computed again. A cut therefore removes a quarter at once, and the
//! following turns use the same cut for as long as they fit.

use std::collections::HashSet;

use crate::item::{Content, Item, ItemBody, Speaker, ToolOutput};

/// What an image weighs, in bytes of text.
const IMAGE_BYTES: usize = 4096;

/// Returns the items that the model sees.
pub fn kept<'a>(items: &[&'a Item], cut: usize) -> Vec<&'a Item> {
    kept_indices(items, cut).into_iter().map(|index| items[index]).collect()
}

/// Selects the items from `cut` and from the last compaction on. That compaction always stays, and so do one of each message of system and
/// developer, and the task of an agent that is cut within its run.
pub fn kept_indices(items: &[&Item], cut: usize) -> Vec<usize> {
    let (compaction, mut instructions) = (last_compaction(items), HashSet::new());
    let task = items
        .iter()
        .take(cut + 1)
        .rposition(|item| item.speaker() == Some(Speaker::User))
        .filter(|task| *task >= compaction);
    let stays = |index: &usize| match &items[*index].body {
        _ if *index >= cut.max(compaction) || Some(*index) == task => true,
        ItemBody::AdditionalTools { .. } => true,
        body if body.is_instruction() => {
            instructions.insert(body.parts().iter().map(Content::text).collect::<Vec<_>>())
        }
        body => *index == compaction && body.is_compaction(),
    };
    (0..items.len()).filter(stays).collect()
}

/// Returns 0 if there is none.
pub fn last_compaction(items: &[&Item]) -> usize {
    items.iter().rposition(|item| item.body.is_compaction()).unwrap_or(0)
}

/// Returns the cut to try after `cut`, or `None` if only the last step is left. `former` is the item at the cut of the last turn.
pub fn next_cut(items: &[&Item], cut: usize, former: Option<&str>) -> Option<usize> {
    if let Some(former) = items.iter().position(|item| Some(item.id.as_str()) == former).filter(|former| *former > cut)
    {
        return Some(former);
    }
    let cut = cut.max(last_compaction(items));
    let weights: Vec<_> = items.iter().map(|item| weight(item)).collect();
    let (quarter, mut removed, mut last) = (weights[cut..].iter().sum::<usize>() / 4, 0, None);
    for index in cut + 1..items.len() {
        removed += weights[index - 1];
        if removed > 0 && begins_step(items[index - 1], items[index]) {
            last = Some(index);
            if removed >= quarter {
                break;
            }
        }
    }
    last
}

/// A cut never separates a call from its result.
pub fn begins_step(before: &Item, item: &Item) -> bool {
    item.speaker() == Some(Speaker::User) || (before.body.is_result() && !item.body.is_result())
}

/// Estimates what removing an item saves.
fn weight(item: &Item) -> usize {
    match &item.body {
        body if body.is_instruction() || body.is_compaction() => 0,
        ItemBody::FunctionCall { arguments: text, .. }
        | ItemBody::FunctionCallOutput { output: ToolOutput::Text(text), .. } => 1 + text.len(),
        body if body.parts().is_empty() && (body.is_call() || body.is_result()) => {
            serde_json::to_vec(body).map_or(1, |json| json.len())
        }
        body => 1 + body.parts().iter().map(|part| part.text().map_or(IMAGE_BYTES, str::len)).sum::<usize>(),
    }
}
