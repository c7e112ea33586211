//! Shortens a history that exceeds the model's context.
//!
//! Each cut changes the beginning of the prompt, whose KV cache must then be computed again. A cut therefore removes a quarter at once, and the
//! following turns use the same cut for as long as they fit.

use crate::item::{Content, Item, ItemBody, Speaker, ToolOutput};

/// What an image weighs, in bytes of text.
const IMAGE_BYTES: usize = 4096;

/// Returns the items from `cut` on. Those of system and developer always stay, and so does the task of an agent that is cut within its run.
pub fn kept<'a>(items: &[&'a Item], cut: usize) -> Vec<&'a Item> {
    let task = items.iter().take(cut + 1).rposition(|item| item.speaker() == Some(Speaker::User));
    let stays = |&(index, item): &(usize, &&Item)| index >= cut || Some(index) == task || is_instruction(item);
    items.iter().enumerate().filter(stays).map(|(_, item)| *item).collect()
}

/// Returns the cut to try after `cut`, or `None` if only the last step is left. `former` is the item at the cut of the last turn.
pub fn next_cut(items: &[&Item], cut: usize, former: Option<&str>) -> Option<usize> {
    if let Some(former) = items.iter().position(|item| Some(item.id.as_str()) == former).filter(|former| *former > cut)
    {
        return Some(former);
    }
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
fn begins_step(before: &Item, item: &Item) -> bool {
    let is_result = |item: &Item| matches!(item.body, ItemBody::FunctionCallOutput { .. });
    item.speaker() == Some(Speaker::User) || (is_result(before) && !is_result(item))
}

fn is_instruction(item: &Item) -> bool {
    matches!(item.speaker(), Some(Speaker::System | Speaker::Developer))
}

/// Estimates what removing an item saves.
fn weight(item: &Item) -> usize {
    let of_parts =
        |parts: &[Content]| parts.iter().map(|part| part.text().map_or(IMAGE_BYTES, str::len)).sum::<usize>();
    match &item.body {
        _ if is_instruction(item) => 0,
        ItemBody::Message { content: parts, .. }
        | ItemBody::Reasoning { content: parts, .. }
        | ItemBody::FunctionCallOutput { output: ToolOutput::Parts(parts), .. } => 1 + of_parts(parts),
        ItemBody::FunctionCall { arguments: text, .. }
        | ItemBody::FunctionCallOutput { output: ToolOutput::Text(text), .. } => 1 + text.len(),
    }
}
