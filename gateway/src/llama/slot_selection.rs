//! Chooses the slot for a request, and finds out what that slot contains.
//!
//! To restore KV cache for a request, the gateway must name its slot in advance. A worse choice than the engine's own
//! would lose hits, so [`SlotRank`] follows the engine: the slot with the longest common prefix wins, or else the least
//! recently used. The engine can also *swap* a slot's content with an entry of its prompt cache in RAM, and other
//! clients can change it.
//!
//! A request gets its `id_slot` if that slot is idle. Before a request, the gateway asks for the last task and the
//! length of a slot, and reads the slot's file if either has changed. Two of its calls appear as errors in the engine's
//! log:
//!
//! | message | cause |
//! |---|---|
//! | `Prompt contains invalid tokens` | the request with which the engine swaps a slot as it would for the prompt, without computing anything |
//! | `failed to open .kvkeep-only-asks-for-the-length` | build 9222, or any with `--no-slots`, reports the length of a slot only for a save |
//!
//! Without `--parallel`, all slots share one KV cache. With a sliding window, the engine can then compute other
//! probabilities for prompts that run together, and build 9222 aborts if other slots leave no room for a checkpoint.
//! The gateway avoids such a checkpoint in the requests whose slots it chooses, if restores work.
//!
//! Where build 11549 could swap in another tenant's prompt, the gateway first cuts the slot, which computes one token
//! again. Requests with several prompts or with media then run without a cache. With tenants or `--swa-full`, `/infill`
//! counts as such a request, and moves no chunks.

use std::cmp::Reverse;
use std::sync::atomic::Ordering;
use std::time::Instant;

use anyhow::Result;
use tokio::sync::OwnedMutexGuard;
use tokio::task::spawn_blocking;

use super::behavior::{Behavior, Files, Swaps};
use super::format::state::ParsedSlot;
use super::identity::saved_file;
use super::instance::Instance;
use super::server::SlotStatus;
use super::slot_content::{Content, OccupiedCells, common_length};
use super::slot_table::{Reservation, SlotInfo};

/// As in the engine, a slot is preferred if it has more than this fraction of the prompt.
const SIMILAR_FRACTION: usize = 10;
/// The engine takes a content from its prompt cache only if the prompt keeps this fraction of it, and more tokens than of the slot.
const RECALLED_FRACTION: usize = 4;

/// Orders the idle slots for a request. The fields are compared from top to bottom, and the lowest rank wins.
#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
struct SlotRank {
    /// The client's `id_slot` does not name this slot.
    is_not_requested: bool,
    /// The request declines the cache, so it would overwrite the slot's content without gaining from it.
    wastes_content: bool,
    /// Left at its default, which ranks last, unless the slot is similar to the prompt.
    prefix_match: Reverse<PrefixMatch>,
    /// The engine's number of the slot's last request. Set only for dissimilar slots, of which the least recently used wins.
    last_task: Option<u64>,
    /// When a dissimilar slot was last used, which decides if the engine does not report its tasks.
    used_at: Option<Instant>,
    /// Prefers the lowest id among similar slots, and the highest among dissimilar ones.
    tie_breaker: usize,
}

/// How well a slot matches a prompt. The fields are compared from top to bottom, and greater is better.
#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
struct PrefixMatch {
    common_tokens: usize,
    /// The request's tenant may reuse the slot's content.
    is_own: bool,
    /// The position of the last known checkpoint within the common prefix.
    last_checkpoint: Option<usize>,
    /// The slot probably contains the checkpoints of requests that the gateway has not observed.
    holds_hidden_checkpoints: bool,
}

/// Chooses the slot for one request.
pub struct SlotSelector<'a> {
    pub instance: &'a Instance,
    pub behavior: &'a Behavior,
    pub owner: u128,
    pub prompt: &'a [u32],
    /// The request gains nothing from a similar slot, so it spares that if another one is empty.
    pub declines_cache: bool,
    /// The client's `id_slot`, which counts if that slot is idle.
    pub requested_slot: Option<usize>,
}

/// Has the engine write a slot. `None`: it is empty.
pub async fn read_slot(instance: &Instance, files: &Files, slot: &Reservation) -> Result<Option<ParsedSlot>> {
    let file = saved_file(&instance.server, slot, instance.folder.new_name(slot.id)).await?;
    let files = files.clone();
    spawn_blocking(move || file.map(|file| files.open(file)).transpose()).await?
}

impl SlotSelector<'_> {
    /// Reserves the best idle slot. The next request cannot choose until the returned guard is dropped.
    pub async fn take(&self) -> (OwnedMutexGuard<()>, Reservation) {
        let Self { instance, behavior, prompt, .. } = *self;
        let (first, mut slots) = instance.table.reserve(self.owner).await;
        let remembered = instance.history.closest(self.owner, prompt).map_or(0, |(shared, _)| shared);
        // What other tenants have sent must have no effect beyond the tokens that this one has sent before.
        let known = if instance.is_private() { &prompt[..remembered] } else { prompt };
        let mut best = self.choose(&mut slots, known, false).await;

        let content = &slots[best].known.content;
        let common = if slots[best].is_own() { common_length(&content.tokens, prompt) } else { 0 };
        let is_kept =
            common > 0 && (common == content.length() || (content.is_similar(prompt) && remembered <= common));
        let named = (behavior.swaps != Swaps::Never && content.length() > 0).then_some(slots[best].id);
        // If the engine chooses, it must not take a slot that another request has prepared.
        let is_pinned = self.requested_slot == Some(slots[best].id) && slots.len() > 1;
        let may_recall = named.is_some() || (slots.len() == instance.props.slots && !is_pinned);
        if !is_kept && may_recall && behavior.files.is_some() && !prompt.is_empty() {
            if named.is_none() && slots.len() > 1 {
                self.choose(&mut slots, known, true).await;
            }
            for slot in slots.iter_mut().filter(|slot| named.is_none_or(|id| id == slot.id)) {
                slot.known.is_confirmed &= self.would_show_swap(&slot.known.content);
            }
            let known = &prompt[..known.len().max(common)];
            if let Err(error) = instance.server.recall(named, known, prompt.len()).await {
                instance.shared.warnings.warn("the engine's prompt cache is not used", &error);
            }
            best = self.choose(&mut slots, known, named.is_none()).await;
        }
        let mut chosen = slots.swap_remove(best);
        if behavior.shares_window_cells() {
            let window = behavior.window.and_then(|window| window.size).map_or(0, |size| size - 1);
            let kept = slots.iter().filter(|_| behavior.keeps_idle_windows);
            let least = kept.map(|slot| slot.known.content.length().min(window)).sum();
            chosen.occupied_cells =
                OccupiedCells { least, most: least + window * (instance.props.slots - 1 - slots.len()) };
            // The request can take the cells before the windows of the other slots, which only their files show.
            slots.iter_mut().for_each(|slot| slot.known.is_confirmed = false);
        }
        (first, chosen)
    }

    /// Whether the length of a slot is evidence enough that this content has stayed.
    fn would_show_swap(&self, content: &Content) -> bool {
        let least = (common_length(&content.tokens, self.prompt) + 1).max(content.length() / RECALLED_FRACTION);
        let is_indistinguishable =
            |other: &Content| other.length() == content.length() && common_length(&other.tokens, self.prompt) >= least;
        !self.instance.must_prevent_swaps(self.behavior, self.prompt)
            && !self.instance.history.any(is_indistinguishable)
    }

    /// Returns the index of the best slot, whose content is then confirmed.
    async fn choose(&self, slots: &mut [Reservation], known: &[u32], confirms_all: bool) -> usize {
        let statuses = self.instance.server.slots().await;
        let has_changed = |slot: &Reservation| {
            let differs = |length| length != slot.known.content.length();
            statuses.get(slot.id).is_some_and(|now| now.task != slot.known.task || now.length.is_some_and(differs))
        };
        // Of two slots that unwatched requests have filled alike, only one has inherited the checkpoints.
        let checkpoint_holder =
            slots.iter().max_by_key(|slot| (common_length(&slot.known.content.tokens, known), Reverse(slot.id)));
        let checkpoint_holder = checkpoint_holder
            .map(|slot| slot.id)
            .filter(|_| self.behavior.hides_checkpoints() && self.behavior.window.is_none());
        let rank = |slot: &Reservation| {
            let SlotInfo { content, task, used_at, .. } = &slot.known;
            let common = common_length(&content.tokens, if slot.is_own() { self.prompt } else { known });
            let base = SlotRank {
                is_not_requested: self.requested_slot != Some(slot.id),
                wastes_content: self.declines_cache && content.length() > 0,
                ..SlotRank::default()
            };
            if common * SIMILAR_FRACTION <= self.prompt.len() {
                return SlotRank { last_task: *task, used_at: *used_at, tie_breaker: usize::MAX - slot.id, ..base };
            }
            let checkpoint = content.checkpoints.iter().map(|each| each.tokens).filter(|at| *at <= common).max();
            let prefix_match = PrefixMatch {
                common_tokens: common,
                is_own: slot.is_own(),
                // A sliding window may be reusable without any checkpoint.
                last_checkpoint: checkpoint.filter(|_| self.behavior.window.is_none()),
                holds_hidden_checkpoints: checkpoint_holder == Some(slot.id),
            };
            SlotRank { prefix_match: Reverse(prefix_match), tie_breaker: slot.id, ..base }
        };
        let mut open: Vec<_> = (0..slots.len()).collect();
        loop {
            let best = (0..slots.len()).min_by_key(|index| rank(&slots[*index])).unwrap_or(0);
            let next = open.iter().position(|index| confirms_all || *index == best || has_changed(&slots[*index]));
            let Some(next) = next else { return best };
            let slot = &mut slots[open.swap_remove(next)];
            self.confirm(slot, statuses.get(slot.id)).await;
        }
    }

    async fn confirm(&self, slot: &mut Reservation, status: Option<&SlotStatus>) {
        let Self { instance, behavior, .. } = *self;
        let task = status.and_then(|status| status.task);
        let was_used = std::mem::replace(&mut slot.known.task, task) != task;
        let is_untouched = slot.known.is_confirmed && !was_used;
        let mut length = status.and_then(|status| status.length);
        let Some(files) = &behavior.files else {
            // Without lock files, another gateway could use the slot between this look and the request.
            if slot.known.is_confirmed && was_used && task.is_some() && slot.check_exclusive().is_err() {
                instance.note_other_client();
            }
            if !is_untouched || status.is_none() || length == Some(0) || instance.has_other_client() {
                slot.disown();
            }
            return;
        };
        if length.is_none() && behavior.tells_length {
            length = instance.server.length(slot.id, &instance.folder).await;
        }
        let is_enough = status.is_some() || !instance.must_prevent_swaps(behavior, self.prompt);
        if is_untouched && is_enough && length == Some(slot.known.content.length()) {
            return;
        }
        let saved = if length == Some(0) { Ok(None) } else { read_slot(instance, files, slot).await };
        match saved {
            Ok(None) => slot.disown(),
            Ok(Some(saved)) => {
                // Without the list of slots, only a new content shows that another client has used one.
                let is_new = |content: &Content| *content.tokens != *saved.file.tokens;
                if status.is_none() && is_new(&slot.known.content) && !instance.history.any(|it| !is_new(it)) {
                    slot.known.used_at = Some(Instant::now());
                }
                let (owner, mut content) = self.recognize(slot, &saved, was_used);
                let generated = status.and_then(|status| status.generated).filter(|count| was_used && *count > 0);
                if let Some(generated) = generated.filter(|_| behavior.hides_checkpoints()) {
                    self.infer_unobserved_checkpoints(&mut content, &saved.file.tokens, generated);
                }
                slot.assign(owner, content.showing(&saved, behavior));
                // Closing the file frees its pages, which takes a while.
                spawn_blocking(move || drop(saved));
            }
            // It may contain an image. The save after the request reports any other cause.
            Err(error) => {
                tracing::debug!(slot = slot.id, "a slot cannot be read: {error:#}");
                let is_harmless = !instance.must_prevent_swaps(behavior, self.prompt) && !behavior.cuts_blindly();
                let content = Content { unseen: length.unwrap_or(instance.props.context), ..Content::default() };
                return slot.assign(is_harmless.then_some(self.owner), content);
            }
        }
        slot.known.is_confirmed = true;
    }

    /// Infers the hidden checkpoints of a request that the gateway has not watched, from the length of its answer.
    fn infer_unobserved_checkpoints(&self, content: &mut Content, tokens: &[u32], generated: usize) {
        let Self { instance, behavior, owner, .. } = *self;
        let prompt = &tokens[..(tokens.len() + 1).saturating_sub(generated)];
        let (_, former) = instance.history.closest(owner, prompt).unwrap_or_default();
        let cached = former.reuse(prompt, behavior).unwrap_or_default().most;
        let mut likely = former.continued(tokens, cached);
        likely.infer_request(cached, prompt.len(), instance.checkpoint_limits(OccupiedCells::default()), behavior);
        // The slot stays worth a try even if none of them fits.
        content.checkpoints = likely.checkpoints;
        content.unobserved_below = likely.unobserved_below.max(1);
    }

    /// Returns who may reuse what the engine has shown, and what is known of its past.
    fn recognize(&self, slot: &Reservation, saved: &ParsedSlot, was_used: bool) -> (Option<u128>, Content) {
        let tokens = &saved.file.tokens[..];
        let record = slot.known.record;
        if !was_used && *slot.known.content.tokens == *tokens {
            return (record.and_then(|record| record.owner), slot.known.content.clone());
        }
        let may_be_spoiled = self.behavior.spoils_recalled_windows() && saved.last.first > 0;
        let anywhere = 0..=tokens.len();
        let unknown = Content { places: vec![anywhere], unobserved_below: tokens.len(), ..Content::default() };
        let remembered = self.instance.history.recognize(tokens, self.owner).filter(|_| !was_used);
        let (owner, mut content) = match (remembered, record.filter(|record| record.describes(tokens))) {
            (Some((owner, content)), _) => (Some(owner), content),
            (None, Some(record)) => (record.owner, Content { spoiled_from: record.spoiled_from, ..unknown }),
            (None, None) if self.instance.may_have_moved_chunks.load(Ordering::Relaxed) => (None, unknown),
            (None, None) => ((!self.instance.is_private() && !may_be_spoiled).then_some(self.owner), unknown),
        };
        let is_trimmed = self.behavior.window.is_some_and(|window| window.is_trimmed) && saved.last.first > 0;
        if may_be_spoiled || (is_trimmed && !was_used) {
            content.floor = tokens.len() + 1;
        }
        (owner, content)
    }
}
