//! Describes how one process of the engine treats its slots.
//!
//! Whether a slot can be reused or restored safely depends on the engine's build and flags. The engine does not report
//! these rules, so `detection` determines them by experiment.

use std::fs::File;
use std::sync::Arc;

use anyhow::Result;

use super::format::state::{ParsedSlot, StateLayout};
use super::format::{Geometry, SlotFile};

#[derive(Clone, Default)]
pub struct Behavior {
    pub swaps: Swaps,
    pub checkpoints: Checkpoints,
    /// `None`: the gateway cannot read the engine's slots.
    pub files: Option<Files>,
    /// A request uses the cache only if it asks for that (`--no-cache-prompt`).
    pub caches_on_request: bool,
    /// The slots that may share one KV cache, in which each request empties the idle ones.
    pub unified_slots: usize,
    /// Idle slots keep their windows in such a cache (`--cache-ram 0`, `--no-cache-idle-slots`).
    pub keeps_idle_windows: bool,
    /// Each hidden checkpoint of a recurrent state replaces the former one (`--ctx-checkpoints 1`).
    pub keeps_one_checkpoint: bool,
    /// The engine's `--ubatch-size`, if it is small and decides where hidden checkpoints are.
    pub batch_tokens: Option<usize>,
    /// A save that cannot be written still reports the length of the slot.
    pub tells_length: bool,
    /// `Some`: the state is a sliding window and nothing else.
    pub window: Option<Window>,
    /// Why nothing may be restored.
    pub restore_error: Option<Arc<anyhow::Error>>,
    /// The cause of `restore_error` lies in the folder, so it can go away while the engine runs.
    pub may_improve: bool,
}

/// When the engine replaces a slot from its prompt cache in RAM, although the request names the slot. It never replaces an empty slot,
/// nor one whose content begins the prompt or begins with it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Swaps {
    Never,
    /// Unless content and prompt have most of their tokens in common.
    IfDissimilar,
    #[default]
    Always,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Checkpoints {
    #[default]
    None,
    /// The engine has some, but its files do not show them as states.
    Hidden,
    /// Each checkpoint appears as a state in the slot's file.
    Visible,
    /// The engine cannot continue without them, so they are stored as a part of the state.
    Essential,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Window {
    /// Files and the prompt cache in RAM contain only the cells of the last window.
    pub is_trimmed: bool,
    /// An upper bound of the window's size in tokens. `None`: unknown.
    pub size: Option<usize>,
    /// The engine cuts a slot anywhere, without checking that it has the cells before the cut (`--swa-full`).
    pub is_cut_blindly: bool,
}

#[derive(Clone)]
pub struct Files {
    pub geometry: Geometry,
    pub states: StateLayout,
}

impl Behavior {
    pub fn has_state(&self) -> bool {
        self.files.as_ref().is_some_and(|files| files.geometry.has_state)
    }

    pub fn hides_checkpoints(&self) -> bool {
        matches!(self.checkpoints, Checkpoints::Hidden | Checkpoints::Essential)
    }

    /// Whether the windows of all slots compete for cells, of which files and checkpoints contain as many as a slot has.
    pub fn shares_window_cells(&self) -> bool {
        self.unified_slots > 1 && self.window.is_some_and(|window| !window.is_trimmed)
    }

    pub fn cuts_blindly(&self) -> bool {
        self.window.is_some_and(|window| window.is_cut_blindly)
    }

    /// Whether the engine computes a wrong KV cache if it cuts what it took from its own prompt cache.
    pub fn spoils_recalled_windows(&self) -> bool {
        self.window.is_some_and(|window| window.is_trimmed && window.is_cut_blindly)
    }
}

impl Files {
    pub fn open(&self, file: File) -> Result<ParsedSlot> {
        self.states.parse(SlotFile::open(file, &self.geometry)?)
    }
}
