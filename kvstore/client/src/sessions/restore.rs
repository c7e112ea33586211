//! `restore` loads a session into a faster tier.

use std::time::Duration;

use kvkeep_core::ids::LeaseId;
use kvkeep_core::session::SessionRevision;
use kvkeep_core::{MissReason, Tier};
use kvkeep_proto::v1;
use kvkeep_wire::sessions::revision_from_proto;

use crate::block_protocol::pending_release::PendingRelease;
use crate::call::Call;
use crate::connection::sessions;
use crate::convert;
use crate::error::{Error, ErrorKind, Result};
use crate::rpc::Safety;
use crate::sessions::Sessions;

const METHOD: &str = "restore_session";
/// The server stops loading at most this long before the deadline, so that its result arrives in time.
const MAX_MARGIN: Duration = Duration::from_secs(1);

/// Options of a restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Restore {
    /// Destination tier.
    pub tier: Tier,
    /// Leases the blocks for this time. Zero is the default of the server, and `None` takes no lease.
    pub lease: Option<Duration>,
}

impl Default for Restore {
    fn default() -> Self {
        Self { tier: Tier::Dram, lease: None }
    }
}

/// Progress of a restore.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// Number of blocks in the tier.
    pub blocks: u64,
    /// Number of blocks in the session.
    pub total_blocks: u64,
    /// Number of bytes in the tier.
    pub bytes: u64,
    /// Number of bytes in the session.
    pub total_bytes: u64,
}

/// Result of a restore.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Restored {
    /// Blocks and bytes that are in the tier.
    pub progress: Progress,
    /// Number of blocks that the engine can use. The rules of all groups are met.
    pub usable_blocks: u64,
    /// First token that the engine must compute.
    pub compute_from_token: u64,
    /// Number of token ids in the session.
    pub tokens: u64,
    /// Missing blocks, at most 1,024 ranges.
    pub missing: Vec<MissingRun>,
    /// Whether the blocks were computed with the current weights.
    pub weights_current: bool,
    /// Whether the deadline ended the restore.
    pub late: bool,
    /// The lease, if one was requested and blocks were found.
    pub lease: Option<LeaseId>,
}

impl Restored {
    /// Whether all blocks of the session are in the tier.
    pub fn is_whole(&self) -> bool {
        let is_unknown = self.late && self.progress.total_blocks == 0;
        !is_unknown
            && self.weights_current
            && self.missing.is_empty()
            && self.progress.blocks == self.progress.total_blocks
    }
}

/// A range of missing blocks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MissingRun {
    /// Index of the first block.
    pub first_block: u64,
    /// Number of blocks.
    pub count: u64,
    /// Reason why the first block is missing.
    pub reason: Option<MissReason>,
    /// Explanation of the reason in one sentence.
    pub why: String,
}

/// A running restore. If it is dropped, the server still finishes the reads that it has started.
pub struct Restoring {
    messages: tonic::Streaming<v1::RestoreProgress>,
    until: tokio::time::Instant,
    reported: Progress,
    last: Option<Restored>,
    revision: Option<SessionRevision>,
    /// Ends the lease if the result does not arrive.
    abandonment: Option<PendingRelease>,
}

impl Sessions {
    /// Loads a session into a tier. Shortly before the deadline of the call, the restore ends with the blocks that are loaded.
    pub async fn restore(&self, id: &str, restore: &Restore, call: &Call) -> Result<Restoring> {
        let shared = &self.ns.client.shared;
        let until = tokio::time::Instant::now() + shared.within(call);
        let report_id = restore.lease.map_or(0, |_| rand::random());
        let abandoned_calls = vec![v1::AbandonedCall { connection_id: report_id, call: 0 }];
        let report = v1::ReleaseRequest { abandoned_calls, ..Default::default() };
        let abandonment = restore.lease.map(|_| shared.pool.pending(&report));
        let open = |channel, left: Duration| {
            let request = v1::RestoreSessionRequest {
                ctx: Some(call.to_proto(left.saturating_sub(MAX_MARGIN.min(left / 4)))),
                name: self.name(id),
                tier: convert::tier_to_proto(restore.tier),
                lease: restore.lease.map(|ttl| v1::LeaseOptions { ttl_ms: convert::millis_to_proto(ttl) }),
                report_id,
            };
            async move { sessions(channel).restore(request).await }
        };
        let messages = shared.grpc(METHOD, Safety::Repeatable, call, open).await?;
        Ok(Restoring { messages, until, reported: Progress::default(), last: None, revision: None, abandonment })
    }
}

impl Restoring {
    /// Waits for the next progress message. Returns `None` after the end. [`Self::finish`] then returns the result.
    pub async fn progress(&mut self) -> Result<Option<Progress>> {
        if self.last.is_some() {
            return Ok(None);
        }
        let Ok(next) = tokio::time::timeout_at(self.until, self.messages.message()).await else {
            // Without the server's result, no block is known to be usable.
            let late = v1::RestoreProgress { weights_current: true, late: true, ..Default::default() };
            self.last = Some(restored(self.reported, late));
            self.abandonment = None;
            return Ok(None);
        };
        let next = next.map_err(|s| Error::from_status(METHOD, s))?;
        let Some(message) = next else {
            return Err(Error::new(ErrorKind::Unreachable, "the server ended a restore without a result"));
        };
        let progress = Progress {
            blocks: message.blocks,
            total_blocks: message.total_blocks,
            bytes: message.bytes,
            total_bytes: message.total_bytes,
        };
        if message.done {
            self.revision = revision_from_proto(&message.revision)?;
            self.last = Some(restored(progress, message));
            self.abandonment.take().into_iter().for_each(PendingRelease::settle);
            // Read the end of the stream too. Otherwise the client resets it.
            let _ = tokio::time::timeout_at(self.until, self.messages.message()).await;
            return Ok(None);
        }
        self.reported = progress;
        Ok(Some(progress))
    }

    /// Returns the revision of the state that was loaded, once [`Self::progress`] has returned `None`. There is none while the session is
    /// still returning from the archive, or from a server up to 0.5.
    pub fn revision(&self) -> Option<SessionRevision> {
        self.revision
    }

    /// Waits for the result.
    pub async fn finish(mut self) -> Result<Restored> {
        loop {
            match self.last.take() {
                Some(restored) => return Ok(restored),
                None => drop(self.progress().await?),
            }
        }
    }
}

fn restored(progress: Progress, last: v1::RestoreProgress) -> Restored {
    let run = |run: v1::MissingRun| MissingRun {
        first_block: run.first_block,
        count: run.count,
        reason: convert::reason_opt_from_proto(run.reason),
        why: run.why,
    };
    Restored {
        progress,
        usable_blocks: last.usable_blocks,
        compute_from_token: last.compute_from_token,
        tokens: last.tokens,
        missing: last.missing.into_iter().map(run).collect(),
        weights_current: last.weights_current,
        late: last.late,
        lease: convert::lease_from_proto(last.lease_id),
    }
}
