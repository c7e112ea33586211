//! Prepares a slot before its request goes to the engine.
//!
//! The slot may contain a useful prefix, nothing of value, or KV cache that this tenant must not reuse. The gateway
//! clears what is unsafe, and restores a prefix from KVKeep if that improves the hit. For a model with a sliding window
//! or recurrent layers, it then prefills the prompt in the steps that `state_plan` chooses.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use kvkeep_client::Call;
use kvkeep_core::RequestInfo;
use serde_json::{Map, Value};

use super::behavior::{Behavior, Checkpoints};
use super::instance::Instance;
use super::keys::BLOCK_TOKENS;
use super::namespaces::Binding;
use super::prompt::question_starts;
use super::server::Prefill;
use super::slot_content::{CHECKPOINT_SPACING, Content, Reuse, common_length};
use super::slot_table::Reservation;
use super::state_plan::{BRANCH_MARGIN, PromptPositions, STATE_EVERY, StatePlan};
use super::store::{Found, Store};
use super::usage::Usage;
use crate::turn::Turn;

/// Loading may exceed the estimated time for computing by this many lookup timeouts, since later tokens are slower.
const LOAD_GRACE: u32 = 4;
/// The wait for an earlier request's save may exceed the time for computing its tokens by this many lookup timeouts.
const STORE_GRACE: u32 = 2;
/// A low estimate for a restore, which replaces the whole slot even if it adds only a few tokens.
const RESTORE_BYTES_PER_SECOND: f64 = 500e6;
/// A restore that is estimated to take less is always worth it.
const NEGLIGIBLE: Duration = Duration::from_millis(10);

/// What the parts of a request's handling share.
pub struct Request {
    pub instance: Arc<Instance>,
    pub behavior: Arc<Behavior>,
    /// `None`: nothing is loaded or saved.
    pub binding: Option<Arc<Binding>>,
    pub turn: Turn,
    /// Empty if the request has no token ids.
    pub prompt: Vec<u32>,
    /// What is known of a prompt without token ids.
    pub opening: Vec<u32>,
    /// The client chooses how many tokens a context shift drops.
    pub sizes_shifts: bool,
}

/// How far a request has come when its slot is saved.
#[derive(Clone, Copy)]
pub enum RequestProgress {
    /// The answer is complete. The value predicts the time until the session's next request.
    Finished(Option<Duration>),
    /// The client has left, or the prompt is computed only in part so far.
    Unfinished,
}

/// A request together with the slot that it occupies, from the restore to the save.
pub struct ActiveRequest {
    pub slot: Reservation,
    pub request: Arc<Request>,
    pub usage: Usage,
    pub progress: RequestProgress,
    /// What the engine takes from the slot at its next call.
    pub reuse: Reuse,
    /// The length of the last stored state, and those whose states are still to be stored.
    pub stored: usize,
    pub marks: Vec<usize>,
}

impl Request {
    pub fn call(&self) -> Call {
        let session =
            self.turn.session.as_ref().map_or(0, |session| kvkeep_client::convert::session_number(&session.id));
        let info =
            RequestInfo { kind: self.turn.kind, input_tokens: self.prompt.len() as u32, session, ..RequestInfo::NONE };
        let token_time = self.instance.identity().map_or(0, |identity| identity.token_time.as_micros());
        Call { info, compute_us_per_token: token_time as u32, ..Call::default() }
    }

    fn lookups(&self, count: u32) -> Duration {
        count * self.instance.shared.args.lookup_timeout
    }

    pub fn warn(&self, consequence: &'static str, cause: &anyhow::Error) {
        self.instance.shared.warnings.warn(consequence, cause);
    }
}

impl Drop for Request {
    fn drop(&mut self) {
        tracing::debug!("a request and its saves have ended");
    }
}

impl ActiveRequest {
    pub fn new(request: Request, slot: Reservation) -> Self {
        tracing::debug!(slot = slot.id, "a request has taken a slot");
        Self {
            request: Arc::new(request),
            slot,
            usage: Usage::default(),
            progress: RequestProgress::Unfinished,
            reuse: Reuse::default(),
            stored: 0,
            marks: Vec::new(),
        }
    }

    /// Gives the slot the most that the engine or KVKeep has of the prompt. Returns whether the engine may reuse the slot.
    pub async fn prepare(&mut self, body: &Map<String, Value>) -> bool {
        let request = Arc::clone(&self.request);
        let Request { instance, behavior, prompt, .. } = &*request;
        let wants_cache = body
            .get("cache_prompt")
            .and_then(Value::as_bool)
            .unwrap_or(request.binding.is_some() || !behavior.caches_on_request);
        let content = &self.slot.known.content;
        let known = if prompt.is_empty() { &request.opening } else { prompt };
        let is_usable = wants_cache
            && self.slot.is_own()
            && !content.may_overflow(known, instance.checkpoint_limits(self.slot.occupied_cells), behavior);
        if prompt.is_empty() {
            return is_usable && content.suits_unknown_prompt(&request.opening, behavior);
        }
        let common = if self.slot.is_own() { common_length(&content.tokens, prompt) } else { 0 };
        // The state after an answer is stored, or on its way.
        self.stored = if common == content.length() { common } else { 0 };
        let reuse = content.reuse(&prompt[..self.cut().unwrap_or(prompt.len())], behavior);
        let is_useful = |reuse: &Reuse| reuse.most > 0 || !instance.must_prevent_swaps(behavior, prompt);
        match reuse.filter(|reuse| is_usable && is_useful(reuse)) {
            Some(reuse) => self.reuse = reuse,
            None => self.empty().await,
        }
        if !wants_cache {
            return false;
        }
        let mut plan = StatePlan::default();
        if let Some(at) = self.fill(common).await.filter(|_| behavior.has_state()) {
            plan = self.plan(at, body).await;
        }
        if let Some(cut) = self.cut().filter(|cut| plan.stops.range(..=*cut).next().is_none()) {
            plan.stops.insert(cut, false);
        }
        self.marks = plan.marks;
        for (length, is_saved) in plan.stops {
            if let Err(error) = self.compute(length, body.get("lora")).await {
                request.warn("a prompt is computed from its start", &error);
                self.empty().await;
                break;
            }
            if is_saved {
                self.save(instance.shared.saves.enter()).await;
            }
        }
        self.slot.is_own() && (self.slot.known.content.length() > 0 || !instance.must_prevent_swaps(behavior, prompt))
    }

    /// Returns where the slot must be cut first, so that the engine does not replace it with something that must not be reused.
    fn cut(&self) -> Option<usize> {
        let Request { instance, behavior, prompt, .. } = &*self.request;
        let content = &self.slot.known.content;
        (instance.must_prevent_swaps(behavior, prompt) && content.may_be_swapped(prompt, behavior.swaps))
            .then(|| common_length(&content.tokens, prompt))
    }

    /// Afterwards, the slot is the tenant's if it is certainly empty.
    async fn empty(&mut self) {
        let Request { instance, behavior, .. } = &*self.request;
        let is_empty = self.slot.known.is_confirmed && self.slot.known.content.length() == 0;
        self.reuse = Reuse::default();
        self.slot.disown();
        if behavior.files.is_some() && (is_empty || instance.server.erase(self.slot.id).await.is_ok()) {
            self.slot.claim(Content::default());
        }
    }

    /// Restores what KVKeep has, if that is better than the slot's content. `None`: KVKeep is not available.
    async fn fill(&mut self, common: usize) -> Option<PromptPositions> {
        let request = Arc::clone(&self.request);
        let binding = request.binding.as_ref()?;
        let began = Instant::now();
        // The engine must compute the last token, to get its logits.
        let reusable = &request.prompt[..request.prompt.len() - 1];
        let closest = request.instance.history.closest(self.slot.owner, reusable);
        let watched = closest.as_ref().map_or(0, |(shared, _)| *shared);
        let branch = watched.max(common);
        let closest = closest.filter(|(shared, _)| *shared > self.reuse.least).map(|(_, closest)| closest);
        // After a restart of KVKeep or the loss of a block, a second lookup finds what is left.
        for attempt in 0..2 {
            let store =
                binding.store(false).await.filter(|_| attempt == 0 || began.elapsed() < request.lookups(LOAD_GRACE))?;
            let gain = branch.saturating_sub(self.reuse.least);
            let max_wait =
                store.compute_time(gain) + if gain < BLOCK_TOKENS { NEGLIGIBLE } else { request.lookups(STORE_GRACE) };
            let saves = request.instance.history.stored(self.slot.owner, reusable, self.reuse.least);
            let _ = tokio::time::timeout(max_wait, saves).await;
            let neighbour = closest.as_ref().map_or(&[][..], |closest| &closest.tokens);
            let found = match store.find(reusable, neighbour, &request.call().reported()).await {
                _ if !store.is_current() => continue,
                Ok(found) => found,
                Err(error) => {
                    binding.fail(&error);
                    return None;
                }
            };
            if let Some(cause) = &found.refusal {
                request.warn("a stored KV cache is computed again", cause);
            }
            let own = self.reuse.least;
            let restores = self.is_worth(&store, found.tokens, branch);
            if restores && let Err(error) = self.restore(&store, &found).await {
                request.warn("a stored KV cache was not restored", &error);
                if attempt > 0 {
                    store.report(&found, own, Some(Err(&error)));
                }
                continue;
            }
            store.report(&found, own, restores.then_some(Ok(())));
            self.stored = self.stored.max(found.tokens);
            return Some(PromptPositions {
                stored: self.stored,
                blocks: found.blocks,
                branch,
                watched,
                ..PromptPositions::default()
            });
        }
        None
    }

    fn is_worth(&self, store: &Store, stored: usize, branch: usize) -> bool {
        let Request { behavior, prompt, .. } = &*self.request;
        let Reuse { least, most } = self.reuse;
        // A restore that drops checkpoints is left out as long as the hit stays within a block of what is known.
        let margin = match behavior.has_state() && least > 0 && !self.keeps_checkpoints(stored) {
            true if (stored..least + BLOCK_TOKENS).contains(&branch) => BLOCK_TOKENS,
            true => BLOCK_TOKENS - BRANCH_MARGIN,
            false => 0,
        };
        let seconds = (stored * store.identity.geometry.token_bytes()) as f64 / RESTORE_BYTES_PER_SECOND;
        let is_faster = seconds < (store.compute_time(stored.saturating_sub(least)) + NEGLIGIBLE).as_secs_f64();
        let is_other = least == 0 || (stored > least + 1 && !self.slot.known.content.is_similar(prompt));
        // Checkpoints lie far apart, so the hope for an unknown one just behind a stored state is not worth the whole hit.
        let is_speculative = behavior.window.is_none() && most <= self.slot.known.content.unobserved_below;
        let is_best = stored >= most || (is_speculative && most < stored + BLOCK_TOKENS);
        stored > least + margin && is_best && (is_faster || is_other)
    }

    /// A restore leaves hidden checkpoints in place, and the engine then drops those beyond it. Returns whether the others are right.
    fn keeps_checkpoints(&self, restored: usize) -> bool {
        let Request { behavior, prompt, .. } = &*self.request;
        let content = &self.slot.known.content;
        let common = common_length(&content.tokens, prompt);
        let is_on_path = restored < common || (restored == common && !content.may_have_checkpoint(common + 1));
        behavior.checkpoints == Checkpoints::Hidden && common > 0 && (is_on_path || common == content.length())
    }

    /// Keeps as much as possible of the hit that a restore is about to replace, since a later prompt can branch before the restored state.
    async fn preserve_hit(&mut self, store: &Store, restored: usize) -> Result<()> {
        let request = Arc::clone(&self.request);
        let Request { instance, behavior, prompt, .. } = &*request;
        let content = &self.slot.known.content;
        let hit = self.reuse.least;
        let common = common_length(&content.tokens, prompt);
        let opening = &prompt[..=hit];
        let loses_window = behavior.window.is_some()
            && (BLOCK_TOKENS..content.length().min(restored - 1)).contains(&hit)
            && self.cut().is_none()
            && content.reuse(opening, behavior).is_some_and(|reuse| reuse.least == hit)
            && store.find(opening, &[], &request.call().uncounted()).await?.tokens < hit;
        let loses_checkpoints = behavior.checkpoints == Checkpoints::Hidden
            && hit > 0
            && hit == common
            && !self.keeps_checkpoints(restored);
        if loses_window || loses_checkpoints {
            // This token drops only the checkpoints of the other branch.
            self.compute(hit + 1, None).await?;
        }
        if loses_window {
            self.marks.push(hit);
            self.save(instance.shared.saves.enter()).await;
        }
        Ok(())
    }

    async fn restore(&mut self, store: &Store, found: &Found) -> Result<()> {
        let request = Arc::clone(&self.request);
        let Request { instance, behavior, prompt, .. } = &*request;
        let id = self.slot.id;
        let server = &instance.server;
        let tokens = &prompt[..found.tokens];
        let limit = store.compute_time(found.tokens - self.reuse.least) + request.lookups(LOAD_GRACE);
        self.slot.check_exclusive()?;
        let name = instance.folder.new_name(id);
        let call = request.call().within(limit);
        let loaded = tokio::time::timeout(limit, store.load(tokens, found, name.create()?, &call)).await;
        loaded.with_context(|| format!("{} tokens were not loaded within {limit:?}", found.tokens))??;
        self.preserve_hit(store, found.tokens).await?;
        let kept =
            self.keeps_checkpoints(found.tokens).then(|| self.slot.known.content.continued(tokens, found.tokens));
        // If this request ends before the confirmation, the slot may have the KV cache of other weights.
        self.slot.disown();
        let restored = async {
            if behavior.hides_checkpoints() && kept.is_none() {
                // Nothing else makes the engine drop the checkpoints of the former content.
                server.compute(id, &prompt[..1], false).await?;
            }
            if let Err(error) = server.restore(id, &name.name, found.tokens).await {
                // In a unified KV cache, a request would make room like this, but a restore does not.
                if store.identity.geometry.is_unified() != Some(true) {
                    return Err(error);
                }
                for idle in instance.table.try_reserve(self.slot.owner, false) {
                    server.recall(Some(idle.id), &[], 1).await?;
                    server.erase(idle.id).await?;
                }
                server.restore(id, &name.name, found.tokens).await?;
            }
            store.identity.confirm(server).await
        };
        if let Err(error) = restored.await {
            self.empty().await;
            return Err(error);
        }
        self.slot.claim(Content { tokens: tokens.into(), floor: found.tokens, ..kept.unwrap_or_default() });
        self.reuse = Reuse::exactly(found.tokens);
        tracing::debug!(slot = id, tokens = found.tokens, "restored a slot");
        Ok(())
    }

    async fn plan(&self, mut at: PromptPositions, body: &Map<String, Value>) -> StatePlan {
        let Request { instance, behavior, prompt, .. } = &*self.request;
        let content = &self.slot.known.content;
        if prompt.len() >= at.stored + STATE_EVERY || at.blocks > at.stored || at.branch > at.stored + BLOCK_TOKENS {
            at.questions = question_starts(&instance.server, body, prompt).await;
        }
        at.last_batch = prompt.len().saturating_sub(instance.batch_tokens.load(Ordering::Relaxed));
        // A stop does not reuse a slot from which nothing is expected.
        let content = if self.reuse.most > 0 { content } else { &Content::default() };
        let mut plan = StatePlan::plan(prompt, at, content, self.reuse, behavior);
        let is_restored = content.floor > 0 && content.floor == content.length();
        if behavior.hides_checkpoints() && is_restored && content.floor + CHECKPOINT_SPACING < at.last_batch {
            // A short batch turns the restored state into a checkpoint.
            plan.stops.entry(content.floor + 1).or_insert(false);
        }
        tracing::debug!(slot = self.slot.id, reuse = ?self.reuse, ?plan, "planned the states of a prompt");
        plan
    }

    /// Has the engine compute the prompt up to `length`.
    async fn compute(&mut self, length: usize, adapters: Option<&Value>) -> Result<()> {
        let Request { instance, behavior, prompt, .. } = &*self.request;
        let content = &self.slot.known.content;
        let reuses = Some(self.slot.is_own() && self.reuse.most > 0);
        let options = Prefill { reuses, reports_batches: behavior.has_state(), adapters };
        let done = instance.server.prefill(self.slot.id, &prompt[..length], &options).await?;
        instance.check_hit(self.reuse.least.min(length - 1), done.cached);
        if let Some(batch) = done.batch_tokens() {
            instance.batch_tokens.store(batch, Ordering::Relaxed);
        }
        self.usage.add_ahead(length.saturating_sub(done.cached), done.time);
        let mut content = content.continued(&prompt[..length], done.cached);
        content.add_places(done.batches.iter().map(|start| *start..=*start));
        content.infer_checkpoints(
            &done.batches,
            length,
            instance.checkpoint_limits(self.slot.occupied_cells),
            behavior,
        );
        self.slot.claim(content);
        self.reuse = Reuse::exactly(length);
        Ok(())
    }
}
