//! Saves slots in the background. A slot is free again as soon as the engine has written its file.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kvkeep_client::ErrorKind::Refused;
use kvkeep_client::sessions::{Append, Conversation, SaveOptions};
use kvkeep_client::{Call, SessionHint};
use kvkeep_core::types::Hint;
use kvkeep_core::{Durability, ErrorKind};
use tokio::sync::{OwnedSemaphorePermit, watch};

use super::format::SlotFile;
use super::identity::saved_file;
use super::keys::BLOCK_TOKENS;
use super::namespaces::Binding;
use super::request::{Occasion, Request};
use super::store::{SavedKeys, Store};
use super::table::{Content, Reservation, common_length};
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

/// A file that the engine has written, of which the first `length` tokens may be stored.
struct Snapshot {
    file: Arc<SlotFile>,
    length: usize,
    _place: OwnedSemaphorePermit,
}

impl Request {
    /// Returns when the engine has written the slot's file. Storing it continues in the background.
    pub async fn save(self: &Arc<Self>, slot: &mut Reservation, occasion: Occasion, ticket: Ticket) {
        let Some(binding) = self.binding.clone() else { return };
        let Some(store) = binding.store(false).await else { return };
        let snapshot = match self.snapshot(&store, slot, occasion).await {
            Ok(Some(snapshot)) => snapshot,
            Ok(None) => return,
            Err(error) => return self.shared.warnings.warn(NOT_SAVED, &error),
        };
        let this = Arc::clone(self);
        tokio::spawn(async move {
            if let Err(error) = this.store(&binding, store, snapshot, occasion, ticket).await {
                this.shared.warnings.warn(NOT_SAVED, &error);
            }
        });
    }

    async fn snapshot(&self, store: &Store, slot: &mut Reservation, occasion: Occasion) -> Result<Option<Snapshot>> {
        let (server, prompt) = (&self.shared.server, &self.prompt);
        let place = tokio::time::timeout(PLACE_PATIENCE, Arc::clone(&self.instance.files).acquire_owned()).await;
        let place = place.ok().context("KVKeep stores the slot files more slowly than the engine saves them")??;
        let file = saved_file(server, slot, self.shared.folder.new_name(slot.id)).await?;
        let file = file.context("the engine has emptied the slot first: start it with --parallel N")?;
        store.identity.confirm(server).await?;
        let identity = Arc::clone(&store.identity);
        let file = Arc::new(tokio::task::spawn_blocking(move || SlotFile::open(file, &identity.geometry)).await??);
        let (saved, common) = (file.tokens.len(), common_length(&file.tokens, prompt));
        if common < saved.min(prompt.len()) {
            // The request was refused, or the context was shifted, or a client of the engine has used the slot.
            tracing::debug!(slot = slot.id, saved, common, "the slot does not contain its request");
            slot.disown();
            return Ok(None);
        }
        if self.may_be_shifted(slot.id, saved, occasion).await {
            slot.disown();
            return Ok((!store.identity.geometry.has_state).then_some(Snapshot {
                file,
                length: common,
                _place: place,
            }));
        }
        let is_exact = matches!(occasion, Occasion::Finished { .. });
        slot.claim(Content { tokens: file.tokens.as_slice().into(), prompt_tokens: common, is_exact });
        Ok(Some(Snapshot { file, length: saved, _place: place }))
    }

    /// With `--context-shift`, a full context loses half of the tokens after those that are kept. If the whole prompt is kept, the token
    /// ids look like an answer, although they were computed with the lost ones.
    async fn may_be_shifted(&self, slot: usize, saved: usize, occasion: Occasion) -> bool {
        let prompt = self.prompt.len();
        if saved <= prompt || 2 * (saved + 2) < self.instance.props.context + prompt {
            return false;
        }
        let generated = match occasion {
            Occasion::Finished { generated: Some(generated), .. } => Some(generated),
            _ => self.shared.server.generated(slot).await,
        };
        // Only a count that explains the slot's length rules a shift out, because some builds report 0 for an idle slot.
        generated.is_none_or(|generated| !(saved - prompt..=saved - prompt + 1).contains(&generated))
    }

    async fn store(
        &self,
        binding: &Arc<Binding>,
        mut store: Arc<Store>,
        snapshot: Snapshot,
        occasion: Occasion,
        ticket: Ticket,
    ) -> Result<()> {
        let mut call = self.call().within(CALL_TIMEOUT);
        call.info.output_tokens = snapshot.length.saturating_sub(self.prompt.len()) as u32;
        let hint = if let Occasion::Finished { hint, .. } = occasion { hint } else { None };
        call.info.hint = hint.and_then(forecast_of);

        let putting = self.shared.saves.putting.lock().await;
        let mut saved = store.save(&snapshot.file, snapshot.length, &call).await;
        if saved.is_err() {
            binding.doubt();
            if let Some(chosen) = binding.store(false).await {
                store = chosen;
                saved = store.save(&snapshot.file, snapshot.length, &call).await;
            }
        }
        drop(putting);
        let tokens = snapshot.file.tokens[..snapshot.length].to_vec();
        // Closing the file frees its pages, which takes a while.
        tokio::task::spawn_blocking(move || drop(snapshot));
        let keys = saved?;

        if let Some(session) = self.turn.session.as_ref().filter(|session| session.is_stored)
            && matches!(occasion, Occasion::Finished { .. })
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
            store.namespace.touch(&[keys.blocks, keys.rest].concat(), &call.uncounted()).await?;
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
        let (sessions, call) = (store.namespace.sessions(), Call::default().within(CALL_TIMEOUT));
        let conversation = Conversation::new(tokens, keys.blocks.clone(), BLOCK_TOKENS as u32);
        let mut options = SaveOptions::default();
        options.replace = true;
        options.open.ttl = session.ttl;
        options.open.durability = self.shared.args.durable.then_some(Durability::Durable);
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
            sessions.append(&session.id, &append, &call).await?;
        }
        Ok(())
    }
}

fn forecast_of(hint: SessionHint) -> Option<Hint> {
    match hint {
        SessionHint::Finished => Some(Hint::Ends),
        SessionHint::Paused => Some(Hint::PAUSED),
        SessionHint::DueIn(time) => Some(Hint::DueIn(u32::try_from(time.as_millis()).unwrap_or(u32::MAX))),
        SessionHint::Priority(_) => None,
    }
}
