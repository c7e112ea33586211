//! Detects the [`Behavior`] of a new engine process. The engine does not report how it reuses slots, so the gateway
//! runs a *trial*: it sends a few short prompts to one slot, and observes the results.
//!
//! The gateway tries each new process with about 100 tokens, or up to 450 if its checkpoints are hidden. It learns
//! whether restores work, when the engine swaps a slot with its prompt cache in RAM, and how it treats checkpoints and
//! windows, and logs what it turns off. This displaces the oldest slot, also when only the gateway has restarted. An
//! engine that serves embeddings is not tried before a client asks it to generate, since that crashes build 11549 with
//! LFM2.

use std::sync::Arc;

use anyhow::{Context as _, Result, anyhow, ensure};
use bytes::Bytes;
use tokio::task::block_in_place;

use super::behavior::{Behavior, Checkpoints, Files, Swaps, Window};
use super::format::SlotFile;
use super::format::state::{ParsedSlot, StateLayout};
use super::identity::saved_file;
use super::server::{Prefill, Props, Server};
use super::slot_content::{CHECKPOINT_SPACING, OPENING_TOKENS};
use super::slot_dir::Folder;
use super::slot_table::Reservation;

const SAMPLE_TOKENS: usize = 22;
/// Shows batches of up to 256 tokens. Larger ones show when the gateway computes a prompt ahead.
const BATCH_SAMPLE_TOKENS: usize = 264;
/// The sizes between which a window is looked for by doubling. Larger ones are stored as the engine saves them.
const WINDOWS: (usize, usize) = (128, 16384);
const DISPLACED: &str = "another request has displaced the gateway's trial";

pub struct Detector<'a> {
    pub server: &'a Server,
    pub folder: &'a Folder,
    pub props: &'a Props,
    pub slot: &'a Reservation,
    /// The other idle slots, whose contents stay.
    pub others: &'a [Reservation],
}

/// Returns ids that every vocabulary has. They are random, because the engine's prompt cache may still have those of an earlier trial.
fn random_tokens(count: usize) -> Vec<u32> {
    (0..count).map(|_| rand::random_range(130..227)).collect()
}

impl Detector<'_> {
    pub async fn run(&self) -> Result<Behavior> {
        let server = self.server;
        let id = self.slot.id;
        let prompt = random_tokens(SAMPLE_TOKENS + 1);
        // This moves what the slot contains to the engine's prompt cache.
        server.recall(None, &[], SAMPLE_TOKENS).await?;
        let first = server
            .prefill(id, &prompt[..SAMPLE_TOKENS], &Prefill { reuses: Some(false), ..Prefill::default() })
            .await?;
        let sample = self.sample(&prompt[..SAMPLE_TOKENS]).await;
        let continued = self.cached(&prompt).await?;
        let lacks_length = sample.is_ok() && server.slots().await.get(id).is_none_or(|slot| slot.length.is_none());
        let tells_length = lacks_length && server.length(id, self.folder).await == Some(prompt.len());
        let mut behavior = Behavior { tells_length, ..Behavior::default() };
        // Otherwise a swap would not show, or a restart with other flags.
        if continued > SAMPLE_TOKENS / 2 + 1 && self.props.identify_process() {
            behavior.swaps = self.swaps(&prompt).await?;
        }
        let other = random_tokens(9);
        self.cached(&other[..8]).await?;
        behavior.caches_on_request =
            continued > 0 && server.prefill(id, &other, &Prefill::default()).await?.cached == 0;
        let outcome = match sample {
            Ok((files, sample)) => {
                self.examine_states(&mut behavior, &files, &sample, continued).await?;
                behavior.files = Some(files.clone());
                behavior.unified_slots = if files.geometry.is_unified() == Some(false) { 1 } else { self.props.slots };
                if self.has_draft_model(&first.speculation).await {
                    Err(anyhow!("the engine has a draft model, whose KV cache is missing from slot files"))
                } else {
                    let restores = self.try_restores(&mut behavior, &files, &sample, &prompt, continued).await;
                    behavior.may_improve = restores.is_err();
                    restores
                }
            }
            Err(error) => {
                behavior.may_improve = self.folder.exists() && server.erase(id).await.is_ok();
                let advice = "the engine refuses slot files: start it with --slot-save-path, and without --mmproj";
                Err(if behavior.may_improve || !self.folder.exists() { error } else { error.context(advice) })
            }
        };
        behavior.restore_error = outcome.err().map(Arc::new);
        behavior.keeps_idle_windows = behavior.shares_window_cells() && self.keeps_idle_slots().await?;
        if behavior.files.is_some() {
            server.erase(id).await?;
        }
        ensure!(server.props().await? == *self.props, "the engine has restarted");
        Ok(behavior)
    }

    async fn cached(&self, tokens: &[u32]) -> Result<usize> {
        Ok(self
            .server
            .prefill(self.slot.id, tokens, &Prefill { reuses: Some(true), ..Prefill::default() })
            .await?
            .cached)
    }

    async fn saved(&self) -> Result<std::fs::File> {
        saved_file(self.server, self.slot, self.folder.probe_name(self.slot.id)).await?.context(DISPLACED)
    }

    async fn sample(&self, tokens: &[u32]) -> Result<(Files, ParsedSlot)> {
        let file = self.saved().await?;
        block_in_place(|| {
            let (geometry, file) = SlotFile::examine(file)?;
            ensure!(file.tokens == tokens, DISPLACED);
            let states = StateLayout::of(&file, &geometry)?;
            let sample = states.parse(file)?;
            Ok((Files { geometry, states }, sample))
        })
    }

    /// Displaces `prompt` from the slot, and sees from which contents it returns.
    async fn swaps(&self, prompt: &[u32]) -> Result<Swaps> {
        let longer = [prompt, &prompt[..1]].concat();
        let half = prompt.len() / 2 + 1;
        self.cached(&[128, 128]).await?;
        if self.cached(&longer).await? == 0 {
            // A small prompt cache may have had no room for the checkpoints, of which so short a prompt has none.
            self.cached(&[129, 128, 128]).await?;
            self.cached(&[128, 129]).await?;
            return Ok(if self.cached(&[129, 128, 128, 128]).await? == 0 { Swaps::Never } else { Swaps::Always });
        }
        // The engine does not fetch a cached prompt for so few of its tokens.
        self.cached(&[129, 129]).await?;
        self.cached(&prompt[..2]).await?;
        self.cached(&[&prompt[..=half], &[128]].concat()).await?;
        let cached = self.cached(&[&longer[..], &prompt[..1]].concat()).await?;
        Ok(if cached > half + 1 { Swaps::Always } else { Swaps::IfDissimilar })
    }

    async fn keeps_idle_slots(&self) -> Result<bool> {
        for other in self.others {
            if self.server.length(other.id, self.folder).await != Some(0) {
                return Ok(true);
            }
        }
        let Some(other) = self.others.first() else { return Ok(true) };
        self.server.compute(other.id, &[128], false).await?;
        self.cached(&[129]).await?;
        let is_kept = self.server.length(other.id, self.folder).await != Some(0);
        self.server.erase(other.id).await?;
        Ok(is_kept)
    }

    async fn examine_states(
        &self,
        behavior: &mut Behavior,
        files: &Files,
        sample: &ParsedSlot,
        continued: usize,
    ) -> Result<()> {
        if !files.geometry.has_state {
            return Ok(());
        }
        let tokens = random_tokens(8);
        let is_window = files.states.window_bytes().is_some();
        let watched = Prefill { reuses: Some(false), reports_batches: true, adapters: None };
        let batches = self.server.prefill(self.slot.id, &tokens, &watched).await?.batches;
        behavior.checkpoints = match sample.checkpoints.last() {
            Some(_) if !is_window && continued < SAMPLE_TOKENS => Checkpoints::Essential,
            Some((_, state)) if is_window || state.size() == sample.last.size() => Checkpoints::Visible,
            // The engine splits so short a prompt only to make a checkpoint.
            _ if batches.len() > 1 => Checkpoints::Hidden,
            _ => Checkpoints::None,
        };
        if is_window {
            let is_cut_blindly = self.cached(&[tokens[0], tokens[1], 128]).await? == 2;
            behavior.window = Some(Window { is_trimmed: files.states.is_always_trimmed(), size: None, is_cut_blindly });
        }
        if behavior.checkpoints == Checkpoints::Hidden {
            let tokens = random_tokens(BATCH_SAMPLE_TOKENS.min(self.props.context.saturating_sub(2)));
            behavior.batch_tokens = self.server.prefill(self.slot.id, &tokens, &watched).await?.batch_tokens();
            let longer = [&tokens[..], &random_tokens(CHECKPOINT_SPACING + OPENING_TOKENS)].concat();
            if !is_window && longer.len() + 2 < self.props.context {
                self.cached(&longer).await?;
                behavior.keeps_one_checkpoint =
                    self.cached(&[&tokens[..tokens.len() - 2], &[128]].concat()).await? == 0;
            }
        }
        Ok(())
    }

    /// Some builds report no kind of speculation for a draft model.
    async fn has_draft_model(&self, speculation: &str) -> bool {
        let kinds: Vec<_> = speculation.split(',').filter(|kind| !["", "none"].contains(kind)).collect();
        match kinds.is_empty() {
            true => self.server.slots().await.iter().any(|slot| slot.speculates),
            false => kinds.iter().any(|kind| !kind.starts_with("ngram")),
        }
    }

    async fn try_restores(
        &self,
        behavior: &mut Behavior,
        files: &Files,
        sample: &ParsedSlot,
        prompt: &[u32],
        continued: usize,
    ) -> Result<()> {
        let name = self.folder.probe_name(self.slot.id);
        let source = &sample.file;
        block_in_place(|| {
            let tokens = source.tokens.clone();
            let cells = source.cells.clone();
            let file = SlotFile::create(name.create()?, &files.geometry, tokens, cells, source.state_bytes())?;
            file.write_blocks(0, &[Bytes::from(source.read_blocks(0..SAMPLE_TOKENS, SAMPLE_TOKENS)?.concat())])?;
            file.write_state(0, &source.read_state(0, usize::MAX)?)
        })?;
        self.server.restore(self.slot.id, &name.name, SAMPLE_TOKENS).await?;
        drop(name);
        let cached = self.cached(prompt).await?;
        // Some builds continue a window only once it is full.
        let is_used = cached >= continued || behavior.window.is_some();
        ensure!(is_used, "the engine has used {cached} of {SAMPLE_TOKENS} restored tokens");
        let Some(window) = &mut behavior.window else { return Ok(()) };
        let longest = self.props.context.saturating_sub(4).max(2);
        window.is_trimmed = window.is_trimmed || !self.reaches(files, sample, longest, true).await?;
        if !(window.is_trimmed && window.is_cut_blindly) {
            window.size = self.window_size(files, sample, longest.min(WINDOWS.1), window.is_trimmed).await?;
        }
        Ok(())
    }

    async fn restore_sparse(&self, files: &Files, sample: &ParsedSlot, length: usize, variant: usize) -> Result<()> {
        let name = self.folder.probe_name(self.slot.id);
        files.states.write_sparse(&name.create()?, &files.geometry, sample, length, variant)?;
        self.server.restore(self.slot.id, &name.name, length).await
    }

    /// Whether the window's cell at position 0 may influence the token at `position`. An engine that `trims` shows that in its file.
    async fn reaches(&self, files: &Files, sample: &ParsedSlot, position: usize, trims: bool) -> Result<bool> {
        if trims {
            self.restore_sparse(files, sample, position + 1, 0).await?;
            return Ok(files.states.read_sparse(&self.saved().await?, &files.geometry)?.0);
        }
        let mut results = Vec::new();
        for variant in 0..2 {
            self.restore_sparse(files, sample, position, variant).await?;
            if self.cached(&vec![sample.file.tokens[0]; position + 1]).await? != position {
                return Ok(true);
            }
            results.push(files.states.read_sparse(&self.saved().await?, &files.geometry)?.1);
        }
        Ok(results[0] != results[1])
    }

    /// Rounding can only make the result too large, which costs space.
    async fn window_size(
        &self,
        files: &Files,
        sample: &ParsedSlot,
        limit: usize,
        trims: bool,
    ) -> Result<Option<usize>> {
        let mut inside = 1;
        let mut outside = WINDOWS.0.min(limit);
        while self.reaches(files, sample, outside, trims).await? {
            if outside == limit {
                return Ok(trims.then_some(self.props.context));
            }
            inside = outside;
            outside = limit.min(2 * outside);
        }
        // Most windows are a power of two.
        let mut next = outside - 1;
        while inside + 1 < outside {
            *if self.reaches(files, sample, next, trims).await? { &mut inside } else { &mut outside } = next;
            next = inside.midpoint(outside);
        }
        Ok((inside > 1).then_some(outside))
    }
}
