//! The sessions of AIPerf's traces, whose later turns have a `delay` instead of a time, and only the tokens that they add.

use std::collections::HashMap;

use anyhow::ensure;

use super::line::{Line, MAX_INPUT_TOKENS, Owner, PromptForm, id_after};
use super::tree::MAX_BLOCKS;
use crate::blocks::PrefixId;

/// The latest turn of each session in one file.
#[derive(Default)]
pub struct Turns {
    latest: HashMap<Owner, Line>,
    /// About the memory of those turns, as a number of blocks.
    size: usize,
}

impl Turns {
    /// Returns the time at which the delay of a session's next turn begins.
    pub fn time(&self, owner: Owner) -> Option<f64> {
        self.latest.get(&owner)?.time
    }

    /// Puts the previous prompt and its answer before a turn. One that begins like that prompt, as in Dynamo's files, has them already.
    pub fn complete(&mut self, line: &mut Line, is_whole: bool) -> anyhow::Result<()> {
        let Owner::Session(session) = line.owner else { return Ok(()) };
        let size = |line: &Line| line.blocks.len() + size_of::<Line>() / size_of::<PrefixId>();
        if let Some(before) = self.latest.remove(&line.owner) {
            self.size -= size(&before);
            if !is_whole && line.blocks.first().is_none_or(|first| before.blocks.first() != Some(first)) {
                let tokens =
                    (before.info.input_tokens + line.info.input_tokens).saturating_add(before.info.output_tokens);
                ensure!(
                    tokens <= MAX_INPUT_TOKENS,
                    "its session has {tokens} tokens, and the limit is {MAX_INPUT_TOKENS}"
                );
                line.info.input_tokens = tokens;
                line.blocks = before.blocks;
                line.blocks.truncate((before.info.input_tokens / line.tokens_per_part) as usize);
                let name = [session, tokens.into()].map(u64::to_le_bytes);
                let blocks =
                    if line.dialect.prompts == PromptForm::Length { 0 } else { tokens.div_ceil(line.tokens_per_part) };
                while line.blocks.len() < blocks as usize {
                    line.blocks.push(id_after(line.blocks.last(), name.as_flattened()));
                }
            }
        }
        self.size += size(line);
        ensure!(self.size <= MAX_BLOCKS, "the sessions of a file can have at most {MAX_BLOCKS} blocks: shorten it");
        self.latest.insert(line.owner, line.clone());
        Ok(())
    }
}
