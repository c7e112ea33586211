//! Durable sessions for a share of the conversations.
//!
//! Puts are `cached`. After each turn, the full blocks and the token ids are appended, and the append makes the blocks durable.
//! At the end, each session is restored, and its keys, bytes and token ids are compared with the acknowledged ones.

use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use bytes::Bytes;
use kvkeep_client::sessions::{Append, ManifestBlock, Restore, Restored};
use kvkeep_client::{Call, Error, ErrorKind, OpenSession, Retention};
use kvkeep_core::{Durability, ErrorKind as CoreKind, RequestId, Tier};
use kvkeep_payload::payload::mix;
use serde::Serialize;

use super::engine::{Checked, OUTAGE_PAUSE, Replay, passes};
use super::ledger::{PartName, PromisedSession};
use crate::measure::gb_per_s;
use crate::progress::Progress;
use crate::trace::{Request, SessionId};

/// Number of different token ids.
const VOCABULARY: u64 = 128_000;
/// Maximum number of times that the blocks of a turn are put again, because some were evicted before the append.
const MAX_PUTS_AGAIN: u32 = 8;
/// Maximum number of times that a restore is repeated because DRAM was full.
const MAX_RESTORES: u32 = 20;
/// Duration of the lease on a session that is compared.
const LEASE: Duration = Duration::from_secs(30);
/// Distinguishes the requests of checks from those of the workload.
const LEASE_IDS: u64 = 1 << 63;

/// Returns the id of a token in a conversation.
pub fn token_id(conversation: SessionId, index: u64) -> u32 {
    (mix(conversation.0.rotate_left(40) ^ index) % VOCABULARY) as u32
}

/// Returns a range of token ids of a conversation.
pub fn token_ids(conversation: SessionId, range: Range<u64>) -> Vec<u32> {
    range.map(|index| token_id(conversation, index)).collect()
}

impl Replay {
    /// Appends the new full blocks and token ids of a turn to the session of its conversation. Blocks that were evicted after
    /// their put are put again.
    pub(super) async fn keep(&self, request: &Request, keys: &[Bytes], call: &Call) -> anyhow::Result<()> {
        let tokens = u64::from(request.info.input_tokens);
        let whole = (tokens / u64::from(self.options.layout.tokens_per_block)) as usize;
        let whole = &request.blocks[..whole.min(request.blocks.len())];
        let Some((from_block, from_token)) = self.sessions.next(request.session, whole, tokens) else {
            return Ok(());
        };
        let append = Append {
            from_block: from_block as u64,
            keys: keys[from_block..whole.len()].to_vec(),
            from_token,
            token_ids: token_ids(request.session, from_token..tokens),
            content: Vec::new(),
        };
        let id = self.options.session_id(request.session);
        for _ in 0..=MAX_PUTS_AGAIN {
            let appended = self.retry("append", || self.append(&id, &append, call)).await;
            if appended.with_context(|| format!("session {id}: is it another workload's? --namespace"))? {
                self.sessions.note(request.session, whole, tokens);
                return Ok(());
            }
            // Another engine may still be putting some of them.
            tokio::time::sleep(OUTAGE_PAUSE).await;
            // A busy server drops blocks of best effort, however often they are put.
            self.put_from(request, &keys[..whole.len()], from_block, Retention::Keep, call).await?;
        }
        bail!("session {id}: its blocks are always evicted before the append")
    }

    /// Appends to a session, and creates it for the first append. `false`: some of the blocks were evicted.
    async fn append(&self, id: &str, append: &Append, call: &Call) -> Result<bool, Error> {
        let sessions = self.namespace.sessions();
        if append.from_token == 0 {
            let open = OpenSession { durability: Some(Durability::Durable), ..OpenSession::default() };
            sessions.open(id, &open, call).await.map_err(self.failed("append"))?;
        }
        let evicted = |e: &Error| {
            e.kind() == ErrorKind::Refused(CoreKind::Conflict) && e.context().any(|(name, _)| name == "index_in_append")
        };
        match sessions.append(id, append, call).await.map_err(self.failed("append")) {
            Err(e) if evicted(&e) => Ok(false),
            done => done.map(|_| true),
        }
    }
}

/// The state of the durable sessions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct SessionCheck {
    /// Acknowledged appends.
    pub appends: u64,
    /// Turns that were not appended, because they did not continue the acknowledged prefix.
    pub turns_diverged: u64,
    /// Sessions that were checked.
    pub sessions: u64,
    /// Sessions that were restored completely, with correct keys, bytes and token ids.
    pub whole: u64,
    /// Acknowledged blocks.
    pub blocks: u64,
    /// Blocks whose key in the manifest is wrong or missing.
    pub keys_wrong: u64,
    /// Bytes that were compared.
    pub bytes_compared: u64,
    /// Wrong bytes.
    pub bytes_wrong: u64,
    /// Blocks that are missing or have wrong bytes.
    pub blocks_lost: u64,
    /// Acknowledged token ids.
    pub tokens: u64,
    /// Sessions whose token ids are complete and correct.
    pub token_ids_equal: u64,
    /// Bytes in DRAM after the restores.
    pub restored_bytes: u64,
    /// Blocks that were only on NVMe before their restore.
    pub blocks_from_nvme: u64,
    /// Total duration of the restores, in seconds.
    pub restore_s: f64,
    /// `restored_bytes` divided by `restore_s`.
    pub restore_gb_per_s: f64,
}

impl SessionCheck {
    /// Whether all sessions were complete.
    pub fn is_right(&self) -> bool {
        self.whole == self.sessions
    }
}

/// Returns the number of blocks with a wrong or missing key in the manifest.
fn keys_wrong(promise: &PromisedSession, manifest: &[ManifestBlock]) -> u64 {
    let right =
        promise.blocks.iter().zip(manifest).filter(|(id, there)| there.key.as_deref() == Some(id.key().as_bytes()));
    (promise.blocks.len() - right.count()) as u64
}

/// Whether these are the first tokens of a conversation.
fn tokens_equal(session: SessionId, promised: u64, got: &[u32]) -> bool {
    got.len() as u64 >= promised && (0..promised).zip(got).all(|(index, id)| token_id(session, index) == *id)
}

impl Replay {
    /// Restores each session, gets all its blocks and compares them. If the workload still runs, a session can have more blocks
    /// than expected.
    pub async fn check_sessions(
        &self,
        promises: &[(SessionId, PromisedSession)],
        show: bool,
    ) -> anyhow::Result<SessionCheck> {
        let (appends, turns_diverged) = self.sessions.appends_and_diverged();
        let mut sum = SessionCheck { appends, turns_diverged, ..SessionCheck::default() };
        let total = Some(promises.len() as u64);
        let mut progress = show.then(|| Progress::new("sessions restored and compared", total));
        for (session, promise) in promises {
            self.check_session(*session, promise, &mut sum).await?;
            sum.restore_gb_per_s = gb_per_s(sum.restored_bytes, Duration::from_secs_f64(sum.restore_s));
            if let Some(progress) = &mut progress {
                let message = || format!("{:.2} GB/s restored, {} complete", sum.restore_gb_per_s, sum.whole);
                progress.show(sum.sessions, message);
            }
        }
        Ok(sum)
    }

    /// Checks one session and adds the result.
    async fn check_session(
        &self,
        session: SessionId,
        promise: &PromisedSession,
        sum: &mut SessionCheck,
    ) -> anyhow::Result<()> {
        let options = &self.options;
        let id = options.session_id(session);
        let sessions = self.namespace.sessions();
        let call = Call::of(RequestId::new(&(LEASE_IDS | session.0).to_be_bytes()).expect("8 bytes are a request id"));
        let blocks = promise.blocks.len() as u64;
        sum.sessions += 1;
        sum.blocks += blocks;
        sum.tokens += promise.tokens;
        let Some(manifest) = self.asked(&id, "manifest", || sessions.manifest_all(&id, &call)).await? else {
            sum.keys_wrong += blocks;
            return Ok(());
        };
        let keys_wrong = keys_wrong(promise, &manifest);
        sum.keys_wrong += keys_wrong;
        sum.blocks_from_nvme += manifest.iter().filter(|p| p.is_here() && p.tier == Some(Tier::Nvme)).count() as u64;

        let began = Instant::now();
        let mut restored: Option<Restored> = None;
        for _ in 0..MAX_RESTORES {
            // An engine would also take a lease, so that the restored blocks are not evicted.
            let options = Restore { lease: Some(LEASE), ..Restore::default() };
            restored = self
                .asked(&id, "restore", async || sessions.restore(&id, &options, &call).await?.finish().await)
                .await?;
            // Repeat the restore if DRAM was full.
            if !restored.as_ref().is_some_and(|r| r.late && r.missing.is_empty()) {
                break;
            }
            tokio::time::sleep(OUTAGE_PAUSE).await;
        }
        sum.restore_s += began.elapsed().as_secs_f64();
        sum.restored_bytes += restored.as_ref().map_or(0, |r| r.progress.bytes);
        let restored_whole = restored.as_ref().is_some_and(|r| r.is_whole() && r.usable_blocks >= blocks);

        let mut parts = Checked::default();
        let per_batch = options.blocks_per_batch(options.args.get_batch_bytes);
        for (n, batch) in promise.blocks.chunks(per_batch).enumerate() {
            let names = batch.iter().enumerate().flat_map(|(i, id)| {
                let index = (n * per_batch + i) as u32;
                options.layout.parts_at(index).map(|(group, rank)| (PartName { id: *id, group, rank }, None))
            });
            self.read_back(names.collect(), &mut parts).await?;
        }
        sum.blocks_lost += parts.blocks_lost;
        sum.bytes_compared += parts.bytes_compared;
        sum.bytes_wrong += parts.bytes_wrong;

        if let Some(lease) = restored.as_ref().and_then(|r| r.lease)
            && let Err(e) = self.namespace.release(&[lease], &[], &call).await
        {
            // The lease ends by itself.
            self.tally().error("release", &e);
        }
        let tokens = self.asked(&id, "tokens", || sessions.tokens_all(&id, &call)).await?;
        let equal = tokens.is_some_and(|t| !t.damaged && tokens_equal(session, promise.tokens, &t.ids));
        sum.token_ids_equal += u64::from(equal);
        let whole = restored_whole && equal && keys_wrong + parts.blocks_lost + parts.bytes_wrong == 0;
        sum.whole += u64::from(whole);
        if !whole {
            eprintln!("session {id} is not complete: {keys_wrong} keys wrong, {parts:?}, {restored:?}");
        }
        Ok(())
    }

    /// Repeats a call while the server is unreachable. `None`: the call failed with another error, which is printed.
    async fn asked<T>(
        &self,
        id: &str,
        method: &'static str,
        ask: impl AsyncFn() -> Result<T, Error>,
    ) -> anyhow::Result<Option<T>> {
        match self.retry(method, || async { ask().await.map_err(self.failed(method)) }).await {
            Ok(answer) => Ok(Some(answer)),
            Err(e) if e.downcast_ref().is_some_and(passes) => Err(e),
            Err(e) => {
                eprintln!("session {id}: {e:#}");
                Ok(None)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    #[test]
    fn token_ids_follow_from_the_place_alone_and_differ_between_conversations() {
        let all = token_ids(SessionId(7), 0..1000);
        assert_eq!(all[600..], token_ids(SessionId(7), 600..1000));
        let equal = all.iter().zip(token_ids(SessionId(8), 0..1000)).filter(|(a, b)| **a == *b).count();
        assert!(equal < 5, "{equal}");
        assert!(all.iter().all(|id| u64::from(*id) < VOCABULARY));
    }

    use crate::blocks::PrefixId;
    use kvkeep_core::{Digest, PartStatus};

    fn block(key: Option<PrefixId>, status: PartStatus) -> ManifestBlock {
        ManifestBlock {
            digest: Digest::from_slice(&[0; 16]).unwrap(),
            key: key.map(|id| Bytes::copy_from_slice(id.key().as_bytes())),
            status,
            tier: Some(Tier::Nvme),
            tiers: vec![Tier::Nvme],
            reason: None,
            durability: Durability::Durable,
            bytes: 1,
            why: String::new(),
        }
    }

    #[test]
    fn a_manifest_may_be_longer_and_not_shorter_or_other() {
        let promise = PromisedSession { blocks: (0..3).map(PrefixId).collect(), tokens: 0 };
        let mut manifest: Vec<_> = (0..4).map(|n| block(Some(PrefixId(n)), PartStatus::Hit)).collect();
        assert_eq!(keys_wrong(&promise, &manifest), 0);
        manifest[1] = block(Some(PrefixId(9)), PartStatus::Hit);
        assert_eq!(keys_wrong(&promise, &manifest), 1);
        manifest.truncate(1);
        assert_eq!(keys_wrong(&promise, &manifest), 2);
    }

    #[test]
    fn token_ids_are_compared_up_to_what_was_acknowledged() {
        let session = SessionId(3);
        let mut ids = token_ids(session, 0..100);
        assert!(tokens_equal(session, 90, &ids) && tokens_equal(session, 100, &ids));
        assert!(!tokens_equal(session, 101, &ids), "one is missing");
        ids[50] ^= 1;
        assert!(tokens_equal(session, 50, &ids) && !tokens_equal(session, 51, &ids));
    }
}
