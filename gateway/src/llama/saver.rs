//! Stores a slot's KV cache in KVKeep. The next request should not wait for that transfer, so the slot is released as
//! soon as the engine has written its file, and the file is stored in the background.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use kvkeep_client::Call;
use kvkeep_client::ErrorKind::Refused;
use kvkeep_client::sessions::{Append, Conversation, SaveOptions};
use kvkeep_core::ErrorKind;
use kvkeep_core::types::Hint;
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio_util::sync::DropGuard;

use super::format::state::ParsedSlot;
use super::keys::BLOCK_TOKENS;
use super::namespaces::Binding;
use super::prepare::{ActiveRequest, Request, RequestProgress};
use super::slot_content::{Content, OPENING_TOKENS, common_length};
use super::slot_selection::read_slot;
use super::store::{SavedKeys, Source, Store};
use crate::turn::CacheSession;

/// Limit for each call of a save to KVKeep.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// A slot waits this long for one of the files before it to be stored, and is then not saved.
const PLACE_PATIENCE: Duration = Duration::from_secs(2);
const MAX_OPEN_SAVES: usize = 256;
const NOT_SAVED: &str = "a KV cache was not saved";

/// The saves that have not ended. Their sessions are saved in their order, so that each ends up with its last turn.
#[derive(Default)]
pub struct Queue {
    next: AtomicU64,
    /// One file is put at a time, so that the next one finds the blocks that they share.
    putting: tokio::sync::Mutex<()>,
    open: watch::Sender<BTreeSet<u64>>,
}

pub struct Ticket {
    number: u64,
    open: watch::Sender<BTreeSet<u64>>,
}

impl Queue {
    pub fn enter(&self) -> Ticket {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        self.open.send_modify(|open| _ = open.insert(number));
        Ticket { number, open: self.open.clone() }
    }
}

impl Ticket {
    /// Waits until all earlier saves have ended.
    pub async fn wait(&self) {
        let _ = self.open.subscribe().wait_for(|open| open.first() == Some(&self.number)).await;
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.open.send_modify(|open| _ = open.remove(&self.number));
    }
}

/// A file that the engine has written, and the lengths at which it is stored.
struct Snapshot {
    saved: Arc<ParsedSlot>,
    sources: Vec<Source>,
    _place: OwnedSemaphorePermit,
    _storing: DropGuard,
}

impl ActiveRequest {
    /// Returns when the engine has written the slot's file. Storing it continues in the background.
    pub async fn save(&mut self, ticket: Ticket) {
        let request = Arc::clone(&self.request);
        let progress = self.progress;
        match self.snapshot().await {
            Ok(Some((binding, store, snapshot))) => drop(tokio::spawn(async move {
                if let Err(error) = request.store(&binding, store, snapshot, progress, ticket).await {
                    request.warn(NOT_SAVED, &error);
                }
            })),
            Err(error) if !request.prompt.is_empty() => request.warn(NOT_SAVED, &error),
            _ => {}
        }
    }

    async fn snapshot(&mut self) -> Result<Option<(Arc<Binding>, Arc<Store>, Snapshot)>> {
        let request = Arc::clone(&self.request);
        let Request { instance, behavior, binding, .. } = &*request;
        let Some(saved) = self.look().await? else { return Ok(None) };
        let storing = instance.history.add(self.slot.owner, self.slot.known.content.clone());
        let Some((binding, identity)) = binding.clone().zip(instance.identity()) else { return Ok(None) };
        identity.confirm(&instance.server).await?;

        let length = match self.slot.known.content.spoiled_from {
            Some(spoiled) if spoiled == 0 || behavior.has_state() => return Ok(None),
            spoiled => spoiled.unwrap_or(saved.last.tokens),
        };
        let marks = self.marks.extract_if(.., |mark| *mark <= length);
        let mut sources: Vec<_> = marks.filter_map(|mark| Source::near(mark, &saved, behavior)).collect();
        sources.retain(|source| source.tokens > self.stored);
        sources.push(Source { tokens: length, checkpoint: None });
        sources.sort_by_key(|source| source.tokens);
        sources.dedup_by_key(|source| source.tokens);
        let Some(store) = binding.store(false).await else { return Ok(None) };
        if instance.files.available_permits() == 0 {
            self.slot.set_saving(false);
        }
        let place = tokio::time::timeout(PLACE_PATIENCE, Arc::clone(&instance.files).acquire_owned()).await;
        let place = place.ok().context("KVKeep stores the slot files more slowly than the engine saves them")??;
        Ok(Some((binding, store, Snapshot { saved: Arc::new(saved), sources, _place: place, _storing: storing })))
    }

    /// Learns what the request has left in the slot. Returns the file, if that is the request's work.
    async fn look(&mut self) -> Result<Option<ParsedSlot>> {
        let Request { instance, behavior, prompt, .. } = &*self.request;
        let is_finished = matches!(self.progress, RequestProgress::Finished(_));
        self.slot.known.is_confirmed = false;
        // A refused request leaves the slot as it was.
        if !is_finished && !self.slot.is_own() {
            return Ok(None);
        }
        let status = instance.server.slots().await.into_iter().nth(self.slot.id);
        let (task, generated) = status.map_or((None, None), |status| (status.task, status.generated));
        // The engine may still be generating for a client that has left.
        let before = &self.slot.known.content;
        let generated = self.usage.generated.or(generated).filter(|_| is_finished);
        let (content, saved) = if let Some(files) = &behavior.files {
            let Some(saved) = read_slot(instance, files, &self.slot).await? else {
                ensure!(!is_finished, "the engine has emptied the slot first: start it with --parallel N");
                return Ok(None);
            };
            let tokens = &saved.file.tokens[..];
            let common = common_length(&saved.file.tokens, prompt);
            if !is_finished && *before.tokens == *tokens {
                (before.clone().showing(&saved, behavior), (common == tokens.len()).then_some(saved))
            } else if !is_finished && prompt.is_empty() {
                // The engine may have swapped the slot before it refused the request.
                self.slot.disown();
                return Ok(None);
            } else {
                // A cancelled request has not reported its hit, which is certain only if it has continued the slot.
                let certain = if self.reuse.least == before.length() { self.reuse.least } else { 0 };
                let (least, most) = self.usage.cached.map_or((certain, self.reuse.most), |cached| (cached, cached));
                let end = if prompt.is_empty() { tokens.len() } else { common.saturating_sub(OPENING_TOKENS) };
                let mut content = before.continued(tokens, most);
                content.add_places(std::iter::once(least..=end.max(least)));
                if self.usage.cached.is_some() || self.reuse.least == most {
                    content.infer_request(
                        most,
                        end + OPENING_TOKENS,
                        instance.checkpoint_limits(self.slot.occupied_cells),
                        behavior,
                    );
                } else {
                    content.unobserved_below = end;
                }
                content.spoiled_from = match common < tokens.len().min(prompt.len()) {
                    // The context was shifted, or a client of the engine has used the slot.
                    true => Some(0),
                    false => self.request.may_be_shifted(tokens.len(), generated).then_some(common),
                };
                (content.showing(&saved, behavior), Some(saved))
            }
        } else {
            let seen = if is_finished { prompt.len() } else { common_length(&before.tokens, prompt) };
            let context = instance.props.context;
            let generated = generated.filter(|_| seen > 0);
            let unseen =
                generated.filter(|count| seen + count < context).map_or(context, |count| count.saturating_sub(1));
            (Content { tokens: prompt[..seen].into(), unseen, ..Content::default() }, None)
        };
        if is_finished || saved.is_some() {
            self.slot.known.used_at = Some(Instant::now());
        }
        self.slot.claim(content);
        self.slot.known.task = task;
        self.slot.known.is_confirmed = true;
        Ok(saved)
    }
}

impl Request {
    /// With `--context-shift`, a full context loses half of the tokens after those that are kept. If the whole prompt is kept, the token
    /// ids look like an answer, although they were computed with the lost ones.
    fn may_be_shifted(&self, saved: usize, generated: Option<usize>) -> bool {
        let prompt = self.prompt.len();
        if saved <= prompt || (2 * (saved + 2) < self.instance.props.context + prompt && !self.sizes_shifts) {
            return false;
        }
        // Only a count that fits into the slot rules a shift out, because some builds report 0 for an idle slot.
        generated.is_none_or(|generated| !(1..=saved - prompt + 1).contains(&generated))
    }

    async fn store(
        &self,
        binding: &Arc<Binding>,
        mut store: Arc<Store>,
        snapshot: Snapshot,
        progress: RequestProgress,
        ticket: Ticket,
    ) -> Result<()> {
        let mut call = self.call().within(CALL_TIMEOUT);
        let length = snapshot.sources.last().map_or(0, |source| source.tokens);
        call.info.output_tokens = length.saturating_sub(self.prompt.len()) as u32;
        let due_in = if let RequestProgress::Finished(due_in) = progress { due_in } else { None };
        call.info.hint = due_in.map(|time| Hint::DueIn(u32::try_from(time.as_millis()).unwrap_or(u32::MAX)));

        let putting = self.instance.shared.saves.putting.lock().await;
        let mut saved = store.save(&snapshot.saved, &snapshot.sources, &call).await;
        if saved.is_err() {
            binding.invalidate();
            if let Some(chosen) = binding.store(false).await {
                store = chosen;
                saved = store.save(&snapshot.saved, &snapshot.sources, &call).await;
            }
        }
        drop(putting);
        let tokens = snapshot.saved.file.tokens[..length].to_vec();
        // Closing the file frees its pages, which takes a while.
        tokio::task::spawn_blocking(move || drop(snapshot));
        let keys = saved?;

        if let Some(session) = self.turn.session.as_ref().filter(|session| session.is_stored)
            && matches!(progress, RequestProgress::Finished(_))
        {
            ensure!(
                ticket.open.borrow().len() <= MAX_OPEN_SAVES,
                "more than {MAX_OPEN_SAVES} sessions wait for KVKeep"
            );
            ticket.wait().await;
            self.save_session(&store, session, tokens, &keys).await?;
        }
        if call.info.hint.is_some() {
            // The put has reached only the new blocks.
            store.namespace().touch(&[keys.blocks, keys.rest].concat(), &call.uncounted()).await?;
        }
        Ok(())
    }

    async fn save_session(
        &self,
        store: &Store,
        session: &CacheSession,
        tokens: Vec<u32>,
        keys: &SavedKeys,
    ) -> Result<()> {
        let sessions = store.namespace().sessions();
        let call = Call::default().within(CALL_TIMEOUT);
        let conversation = Conversation::new(tokens, keys.blocks.clone(), BLOCK_TOKENS as u32);
        let mut options = SaveOptions::default();
        options.replace = !session.keeps_branches;
        options.open.ttl = session.ttl;
        options.open = options.open.with_kind(self.instance.shared.args.session_kind());
        let saved = match sessions.save(&session.id, &conversation, &options, &call).await {
            // A gateway with other flags has created the session, whose options cannot change.
            Err(error) if error.kind() == Refused(ErrorKind::Conflict) => {
                options.open = Default::default();
                sessions.save(&session.id, &conversation, &options, &call).await?
            }
            saved => saved?,
        };
        ensure!(saved.missing_blocks == 0, "KVKeep has evicted {} blocks at once", saved.missing_blocks);
        if !keys.rest.is_empty() {
            // The next save removes them from the session, like any blocks that its conversation does not have.
            let append = Append { from_block: keys.blocks.len() as u64, keys: keys.rest.clone(), ..Append::default() };
            match sessions.at(&session.id, saved.session.revision()).append(&append, &call).await {
                // A server or a node up to 0.5 checks only the length.
                Err(error) if error.kind() == Refused(ErrorKind::Config) => {
                    sessions.append(&session.id, &append, &call).await?
                }
                appended => appended?.0,
            };
        }
        Ok(())
    }
}
