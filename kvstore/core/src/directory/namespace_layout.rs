//! Data that all blocks of a handle share: the handle itself, the rules of its layout, and its usage.

use std::collections::HashMap;
use std::num::NonZeroU32;

use crate::ids::{GroupId, Handle, RankId, TenantId};
use crate::layout::{KvLayout, Rule};

use super::entry::Level;
use super::parts::TrackedParts;

/// Index of a [`NamespaceLayout`]. It takes four bytes in every entry instead of eight, and gives direct access to the
/// rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LayoutId(u32);

impl LayoutId {
    /// For an entry that is only encoded or decoded, and never enters a directory.
    pub(crate) const UNUSED: Self = Self(0);
}

/// The blocks of a prefix that one group needs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GroupRules {
    /// Blocks per part.
    pub span: u32,
    pub ranks: u32,
    pub need: Need,
}

/// The parts of a group that are needed at a boundary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Need {
    All,
    /// The last parts, at least 1.
    Last(u32),
    /// The part that ends at the boundary.
    State,
}

impl GroupRules {
    /// Whether a part of the group ends with block `index`.
    pub(crate) fn ends_at(&self, index: u32) -> bool {
        (index + 1).is_multiple_of(self.span)
    }
}

/// The rules of a layout.
#[derive(Clone, Debug)]
pub(crate) struct LayoutRules {
    pub groups: Vec<GroupRules>,
    /// A boundary is a multiple of this number of blocks.
    pub unit: u64,
    /// All groups have the rule `all`, so there are no spare parts.
    pub plain: bool,
    /// Blocks of the longest window; 0: there is no window group.
    pub window_blocks: u32,
    tokens_per_block: u32,
    /// Declared time to compute the first tokens of a prefix, in nanoseconds per byte.
    cost_ns_per_byte: Option<f64>,
    /// Context length, in tokens, at which that time has doubled.
    cost_doubles_at: Option<NonZeroU32>,
}

impl LayoutRules {
    pub(crate) fn of(layout: &KvLayout) -> Self {
        let groups: Vec<GroupRules> = layout
            .groups
            .iter()
            .map(|g| GroupRules {
                span: layout.blocks_per_block(g),
                ranks: u32::from(g.ranks),
                need: match g.rule {
                    Rule::All => Need::All,
                    Rule::Window { tokens } => Need::Last(tokens.div_ceil(g.tokens_per_part.max(1)).max(1)),
                    Rule::State => Need::State,
                },
            })
            .collect();
        let window_blocks = groups
            .iter()
            .map(|g| match g.need {
                Need::Last(parts) => parts.saturating_mul(g.span),
                Need::All | Need::State => 0,
            })
            .max()
            .unwrap_or(0);
        let plain = groups.iter().all(|g| g.need == Need::All);
        let declared = f64::from(layout.prefill_us_per_token) * 1000.0;
        Self {
            groups,
            unit: layout.boundary_blocks(),
            plain,
            window_blocks,
            tokens_per_block: layout.tokens_per_block,
            cost_ns_per_byte: (declared > 0.0).then(|| declared / layout.bytes_per_token()),
            cost_doubles_at: NonZeroU32::new(layout.prefill_doubles_at_tokens),
        }
    }

    /// Declared time to compute block `index`, in nanoseconds per byte; `None`: not declared.
    pub(crate) fn cost(&self, index: u32) -> Option<f64> {
        let context = f64::from(index) * f64::from(self.tokens_per_block);
        let growth = self.cost_doubles_at.map_or(0.0, |doubles| context / f64::from(doubles.get()));
        Some(self.cost_ns_per_byte? * (1.0 + growth))
    }

    /// Whether an input of this many tokens (0: unknown) ends in block `index` without filling it.
    pub(crate) fn ends_within(&self, input_tokens: u32, index: u32) -> bool {
        let tokens = self.tokens_per_block;
        tokens > 1 && index == input_tokens / tokens && !input_tokens.is_multiple_of(tokens)
    }

    /// Number of parts of a complete block `index`.
    pub(crate) fn parts_at(&self, index: u32) -> usize {
        self.groups.iter().filter(|g| g.ends_at(index)).map(|g| g.ranks as usize).sum()
    }

    /// Their groups and ranks, in order.
    pub(crate) fn ranks_at(&self, index: u32) -> impl Iterator<Item = (GroupId, RankId)> {
        let groups = (0..).map(GroupId).zip(&self.groups).filter(move |(_, g)| g.ends_at(index));
        groups.flat_map(|(group, g)| (0..g.ranks).map(move |rank| (group, RankId(rank as u16))))
    }

    /// Whether `parts` has all ranks of each group that `asked` selects and that has a part ending at `index`.
    pub(crate) fn whole(&self, index: u32, parts: &TrackedParts, asked: impl Fn(Need) -> bool) -> bool {
        self.groups.iter().enumerate().filter(|(_, g)| asked(g.need) && g.ends_at(index)).all(|(i, g)| {
            let here = parts.iter().filter(|p| usize::from(p.group().0) == i).count();
            here == g.ranks as usize
        })
    }
}

/// Memory and storage that the blocks of one handle use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Blocks with at least one part.
    pub blocks: u64,
    /// Parts with at least one copy.
    pub parts: u64,
    /// Bytes of all copies on the upper level.
    pub upper_bytes: u64,
    /// Bytes of all copies on the lower level.
    pub lower_bytes: u64,
    /// Durable parts.
    pub durable_parts: u64,
    /// Their bytes. They are on the lower level, and are never evicted from there.
    pub durable_bytes: u64,
}

impl Usage {
    /// Bytes of all copies on a level.
    pub fn bytes(&self, level: Level) -> u64 {
        match level {
            Level::Upper => self.upper_bytes,
            Level::Lower => self.lower_bytes,
        }
    }

    /// The sum of two usages.
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        self.combine(other, |a, b| a + b)
    }

    /// The usage without a part of it.
    pub(crate) fn minus(self, other: Self) -> Self {
        self.combine(other, |a, b| a - b)
    }

    fn combine(self, other: Self, with: impl Fn(u64, u64) -> u64) -> Self {
        Self {
            blocks: with(self.blocks, other.blocks),
            parts: with(self.parts, other.parts),
            upper_bytes: with(self.upper_bytes, other.upper_bytes),
            lower_bytes: with(self.lower_bytes, other.lower_bytes),
            durable_parts: with(self.durable_parts, other.durable_parts),
            durable_bytes: with(self.durable_bytes, other.durable_bytes),
        }
    }

    pub(crate) fn bytes_mut(&mut self, level: Level) -> &mut u64 {
        match level {
            Level::Upper => &mut self.upper_bytes,
            Level::Lower => &mut self.lower_bytes,
        }
    }
}

/// One handle with entries.
#[derive(Debug)]
pub(crate) struct NamespaceLayout {
    pub handle: Handle,
    /// The tenant that owns the namespace.
    pub tenant: TenantId,
    pub rules: LayoutRules,
    pub usage: Usage,
    entries: u32,
}

/// All handles with entries. A handle is removed with its last entry.
#[derive(Debug, Default)]
pub(crate) struct NamespaceLayouts {
    layouts: Vec<NamespaceLayout>,
    vacant: Vec<u32>,
    by_handle: HashMap<Handle, u32>,
}

impl NamespaceLayouts {
    pub(crate) fn get(&self, id: LayoutId) -> &NamespaceLayout {
        &self.layouts[id.0 as usize]
    }

    /// Changes the usage of a handle.
    pub(crate) fn count(&mut self, id: LayoutId, change: impl Fn(&mut Usage)) {
        change(&mut self.layouts[id.0 as usize].usage);
    }

    pub(crate) fn find(&self, handle: Handle) -> Option<&NamespaceLayout> {
        self.by_handle.get(&handle).map(|i| &self.layouts[*i as usize])
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &NamespaceLayout> {
        self.by_handle.values().map(|i| &self.layouts[*i as usize])
    }

    /// The id of the handle, which is added if necessary. Call [`NamespaceLayouts::enter`] for each entry.
    pub(crate) fn intern(&mut self, handle: Handle, tenant: TenantId, kv_layout: &KvLayout) -> LayoutId {
        if let Some(i) = self.by_handle.get(&handle) {
            return LayoutId(*i);
        }
        let (rules, usage) = (LayoutRules::of(kv_layout), Usage::default());
        let layout = NamespaceLayout { handle, tenant, rules, usage, entries: 0 };
        let i = match self.vacant.pop() {
            Some(i) => {
                self.layouts[i as usize] = layout;
                i
            }
            None => {
                self.layouts.push(layout);
                self.layouts.len() as u32 - 1
            }
        };
        self.by_handle.insert(handle, i);
        LayoutId(i)
    }

    /// Counts a new entry of this handle.
    pub(crate) fn enter(&mut self, id: LayoutId) {
        self.layouts[id.0 as usize].entries += 1;
    }

    /// Counts the removal of an entry of this handle.
    pub(crate) fn leave(&mut self, id: LayoutId) {
        let layout = &mut self.layouts[id.0 as usize];
        layout.entries -= 1;
        if layout.entries == 0 {
            self.by_handle.remove(&layout.handle);
            self.vacant.push(id.0);
        }
    }
}
