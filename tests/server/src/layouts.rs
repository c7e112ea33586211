//! KV layouts for tests.

use kvkeep_core::{Group, KvLayout, Rule, SizeRule, Topology};

/// Tokens per block in all layouts of this module.
pub const TOKENS_PER_KEY: u32 = 16;

/// Returns a layout with one group that needs every block, one rank, and parts of exactly this size.
pub fn plain(part_bytes: u64) -> KvLayout {
    of(vec![group(Rule::All, 1, 1, SizeRule::Exact(part_bytes))])
}

/// Returns a layout with one group that needs every block, one rank, and parts of any size up to this one.
pub fn any_size(max_part_bytes: u64) -> KvLayout {
    of(vec![group(Rule::All, 1, 1, SizeRule::UpTo(max_part_bytes))])
}

/// Returns a layout with one group that needs every block, and this number of ranks.
pub fn ranked(ranks: u16, part_bytes: u64) -> KvLayout {
    of(vec![group(Rule::All, 1, ranks, SizeRule::Exact(part_bytes))])
}

/// Returns the layout of a hybrid model: full attention on two ranks, a sliding window of four blocks, and a state in every
/// second block.
pub fn hybrid(part_bytes: u64) -> KvLayout {
    of(vec![
        group(Rule::All, 1, 2, SizeRule::Exact(part_bytes)),
        group(Rule::Window { tokens: 4 * TOKENS_PER_KEY }, 1, 1, SizeRule::MultipleOf { step: 512, max: part_bytes }),
        group(Rule::State, 2, 1, SizeRule::UpTo(part_bytes)),
    ])
}

/// Returns a layout with these groups.
pub fn of(groups: Vec<Group>) -> KvLayout {
    KvLayout {
        model: "test-model".into(),
        dtype: "bf16".into(),
        memory_layout: "test-NHD".into(),
        hash_algorithm: "sha256".into(),
        hash_seed: "0".into(),
        tokens_per_block: TOKENS_PER_KEY,
        topology: Topology { canonical: true, tp: 1, pp: 1, cp: 1 },
        groups,
        prefill_us_per_token: 0,
        prefill_doubles_at_tokens: 0,
        near_row_values: 0,
    }
}

fn group(rule: Rule, keys_per_block: u32, ranks: u16, size: SizeRule) -> Group {
    Group { rule, tokens_per_part: keys_per_block * TOKENS_PER_KEY, ranks, replicated: false, size }
}
