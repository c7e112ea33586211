//! Fills the slot of a request before the engine gets it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use kvkeep_client::{Call, SessionHint};
use kvkeep_core::RequestInfo;
use serde_json::{Map, Value};

use super::Shared;
use super::instance::Instance;
use super::keys::Keys;
use super::namespaces::Binding;
use super::prompt::system_tokens;
use super::store::{Found, Store};
use super::table::{Content, Reservation, common_length};
use crate::turn::Turn;

/// Limit for all lookups of a request.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(500);
/// Loading may take this much longer than the probe suggests for computing, since later tokens are slower.
const LOAD_GRACE: Duration = Duration::from_secs(2);
/// A low estimate for a restore, which replaces the whole slot even if it adds only a few tokens.
const RESTORE_BYTES_PER_SECOND: f64 = 500e6;
/// A state within a prompt is saved if it is at least this many tokens after the former one.
const STATE_EVERY: usize = 256;
/// The last tokens of a prompt open the answer, and many templates write them differently in the next turn.
const OPENING_TOKENS: usize = 8;
/// The engine keeps a state of its own this many tokens before the end of a prompt.
const CHECKPOINT_TOKENS: usize = 4;
const NOT_RESTORED: &str = "a stored KV cache was not restored";

/// Why a slot is saved.
#[derive(Clone, Copy)]
pub enum Occasion {
    Finished {
        hint: Option<SessionHint>,
        /// The length of the answer, if the reply has stated it.
        generated: Option<usize>,
    },
    /// The client has left, or the prompt is computed only in part so far.
    Unfinished,
}

/// What the parts of a request's handling share.
pub struct Request {
    pub shared: Arc<Shared>,
    pub instance: Arc<Instance>,
    /// `None`: nothing is loaded or saved.
    pub binding: Option<Arc<Binding>>,
    pub turn: Turn,
    pub prompt: Arc<[u32]>,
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

    /// Returns what the slot contains at least, once the engine has answered.
    pub fn content(&self) -> Content {
        Content::at_least(Arc::clone(&self.prompt), self.prompt.len())
    }

    /// The engine must compute the last token, to get its logits.
    fn reusable(&self) -> &[u32] {
        &self.prompt[..self.prompt.len() - 1]
    }

    async fn find(&self, store: &Store, keys: &Keys<'_>) -> Result<Found> {
        // The call's own deadline would look like a miss. A server waits for other nodes for at most 3/4 of it.
        let call = self.call().within(LOOKUP_TIMEOUT * 6 / 5);
        let found = tokio::time::timeout(LOOKUP_TIMEOUT, store.find(keys, &call)).await;
        found.with_context(|| format!("KVKeep has not answered within {LOOKUP_TIMEOUT:?}"))?
    }

    /// Returns the number of tokens that the engine probably does not compute with this content.
    pub fn cached_in(&self, content: &Content, has_state: bool) -> usize {
        let common = common_length(&content.tokens, self.reusable());
        let checkpoint = content.prompt_tokens.saturating_sub(CHECKPOINT_TOKENS);
        match has_state && common < content.tokens.len() {
            true if common >= checkpoint => checkpoint,
            true => 0,
            false => common,
        }
    }

    /// Restores what KVKeep has beyond the slot's content. Returns whether the engine must reuse the slot.
    pub async fn fill(self: &Arc<Self>, slot: &mut Reservation, body: &Map<String, Value>) -> bool {
        let Some(binding) = &self.binding else { return false };
        let (mut is_filled, mut stored) = (false, None);
        let began = Instant::now();
        // After a restart of KVKeep or the loss of a block, a second lookup finds what is left.
        for _ in 0..2 {
            if began.elapsed() > LOAD_GRACE {
                break;
            }
            let Some(store) = binding.store(false).await else { return false };
            let keys = store.keys(self.reusable());
            let found = match self.find(&store, &keys).await {
                _ if !store.is_current() => continue,
                Ok(found) => found,
                Err(error) => {
                    binding.fail(&error);
                    return false;
                }
            };
            let cached = self.cached_in(&slot.content, store.identity.geometry.has_state);
            let bytes = found.tokens * store.identity.geometry.token_bytes();
            let gain = store.compute_time(found.tokens.saturating_sub(cached));
            if found.tokens > cached && (cached == 0 || gain.as_secs_f64() > bytes as f64 / RESTORE_BYTES_PER_SECOND) {
                match self.restore(&store, &keys, found, slot, gain + LOAD_GRACE).await {
                    Ok(()) => is_filled = true,
                    Err(error) => {
                        self.shared.warnings.warn(NOT_RESTORED, &error);
                        continue;
                    }
                }
            }
            stored = store.identity.geometry.has_state.then_some(found.tokens);
            break;
        }
        if let Some(stored) = stored {
            match self.save_states(slot, stored, body).await {
                Ok(has_computed) => is_filled |= has_computed,
                Err(error) => self.shared.warnings.warn("a state within a prompt was not saved", &error),
            }
        }
        is_filled && slot.is_own()
    }

    async fn restore(
        &self,
        store: &Store,
        keys: &Keys<'_>,
        found: Found,
        slot: &mut Reservation,
        limit: Duration,
    ) -> Result<()> {
        let Shared { server, folder, .. } = &*self.shared;
        slot.check_exclusive()?;
        let (name, call) = (folder.new_name(slot.id), self.call().within(limit));
        let loaded = tokio::time::timeout(limit, store.load(keys, found, name.create()?, &call)).await;
        loaded.with_context(|| format!("{} tokens were not loaded within {limit:?}", found.tokens))??;
        // If this request ends before the confirmation, the slot may have the KV cache of other weights.
        slot.disown();
        if store.identity.geometry.has_state {
            // A restore leaves the engine's checkpoints of the former content in place, and it would go back to them.
            server.compute(slot.id, &self.prompt[..1], false).await?;
        }
        server.restore(slot.id, &name.name, found.tokens).await?;
        store.identity.confirm(server).await?;
        slot.claim(Content::at_least(self.prompt[..found.tokens].into(), 0));
        tracing::debug!(slot = slot.id, tokens = found.tokens, "restored a slot");
        Ok(())
    }

    /// A state cannot be cut, so this computes the prompt up to the places where others will branch off, and saves it there: after the
    /// system messages, and before the answer. Returns whether it has computed anything.
    async fn save_states(
        self: &Arc<Self>,
        slot: &mut Reservation,
        mut stored: usize,
        body: &Map<String, Value>,
    ) -> Result<bool> {
        let last = self.prompt.len().saturating_sub(OPENING_TOKENS);
        if last < stored + STATE_EVERY {
            return Ok(false);
        }
        slot.check_exclusive()?;
        let system = common_length(&system_tokens(&self.shared.server, body).await, &self.prompt);
        let (cached, mut has_computed) = (self.cached_in(&slot.content, true), false);
        for length in [system.min(last), last] {
            if length >= stored + STATE_EVERY && length > cached {
                self.shared.server.compute(slot.id, &self.prompt[..length], slot.is_own()).await?;
                slot.claim(Content::at_least(self.prompt[..length].into(), length));
                self.save(slot, Occasion::Unfinished, self.shared.saves.enter()).await;
                (stored, has_computed) = (length, true);
            }
        }
        Ok(has_computed)
    }
}
