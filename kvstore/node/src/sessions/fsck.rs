//! Compares sessions and blocks: finds blocks that sessions need and that are missing, and blocks that are kept for sessions
//! although no session needs them.

use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use kvkeep_cluster::sessions::losses::report_missing;
use kvkeep_cluster::sessions::{Members, OtherNodes as _};
use kvkeep_core::directory::Marks;
use kvkeep_core::session::{SeenRuns, Session, SessionName, TokenBlock};
use kvkeep_core::{Digest, Durability, Result};
use kvkeep_proto::v1;

use super::erasures::erased_uid;
use super::health::{SessionChecks, is_lost};
use super::manifest::why_missing;
use super::removed_blocks::is_record;
use super::token_blocks::part_of;
use crate::tasks::spawn_walk;

/// Maximum number of missing blocks in a reply.
const MAX_MISSING: usize = 1000;

/// The state of a check.
#[derive(Default)]
struct Check {
    reply: v1::FsckReply,
    named: Marks,
    absent: u64,
    seen: SeenRuns,
    checked: SeenRuns,
}

impl SessionChecks {
    /// Compares sessions and blocks, after a garbage collection if `collect_garbage` is set.
    ///
    /// # Errors
    /// As [`super::Replicas::collect_garbage`].
    pub async fn fsck(self: &Arc<Self>, collect_garbage: bool) -> Result<v1::FsckReply> {
        if collect_garbage {
            self.replicas.collect_garbage().await?;
        }
        if self.group.failure().is_none() {
            report_missing(&self.replicas).await?;
        }
        let _no_gc = self.replicas.gc.running.lock().await;
        let sessions = self.group.of_replica(self.group.member()).await?;
        let found = self.replicas.find_unnamed(sessions).await;
        let mut check = Check::default();
        let mut from = Bound::Unbounded;
        while let Some(page) = self.group.next_page(&mut from).await? {
            let look = move |checks: &Self| {
                let members = checks.replicas.members();
                page.iter().for_each(|(name, session)| checks.check_session(name, session, &members, &mut check));
                check
            };
            check = spawn_walk(self, look).await;
        }
        Ok(v1::FsckReply {
            blocks: check.named.count() + check.absent,
            durable_parts: found.durable_parts,
            unreferenced_parts: found.unnamed.iter().map(|u| u64::from(u.1)).sum(),
            unreferenced_bytes: found.unnamed.iter().map(|u| u.2).sum(),
            collected_blocks: self.replicas.gc.collected.load(Ordering::Relaxed),
            gc_runs: self.replicas.gc.runs.load(Ordering::Relaxed),
            ..check.reply
        })
    }

    fn check_session(&self, name: &SessionName, session: &Session, members: &Members, check: &mut Check) {
        if erased_uid(name).is_some() || is_record(name) {
            return;
        }
        check.reply.sessions += u64::from(name.id.as_internal().is_none());
        for (_, run) in session.manifest.unseen(&mut check.seen) {
            check.absent += self.blocks.retention.mark(&mut check.named, run) as u64;
        }
        let own = self.group.member();
        // Unless the session is lost, other nodes have its durable blocks, and this one copies them if it needs them.
        let is_lost = self.needs_durability(name, session) && is_lost(session, members);
        if !is_lost && session.complete_replicas().all(|node| node != own) {
            return;
        }
        for lost in session.token_blocks.iter().filter(|t| !self.has_text(t)) {
            check.reply.missing_token_blocks += 1;
            let lost = v1::MissingBlock { index: lost.first, token_ids: true, ..Default::default() };
            list_missing(name, lost, &mut check.reply);
        }
        // This needs its own list of seen runs, because a session that is not durable may have the same run.
        if session.durability == Durability::Durable && self.blocks.views.is_current(session.handle(name.namespace)) {
            for (first, run) in session.manifest.unseen(&mut check.checked) {
                self.check_run(name, first, run, &mut check.reply);
            }
        }
    }

    /// Finds the blocks of a durable session that are not completely stored with the durability `durable`.
    fn check_run(&self, name: &SessionName, first: u64, run: &[Digest], reply: &mut v1::FsckReply) {
        let is_durable =
            |digest| self.blocks.inventory.is_whole_with(digest, |part| part.durability == Durability::Durable);
        let missing: Vec<_> = (first..).zip(run).filter(|(_, digest)| !is_durable(digest)).collect();
        reply.missing_blocks += missing.len() as u64;
        for (index, digest) in missing {
            let reason = kvkeep_wire::convert::reason_to_proto(why_missing(&self.blocks, digest));
            list_missing(name, v1::MissingBlock { index, reason, ..Default::default() }, reply);
        }
    }

    /// Whether a block of token ids is stored.
    fn has_text(&self, text: &TokenBlock) -> bool {
        let id = part_of(text.digest);
        self.blocks.inventory.has_part(&id)
    }
}

/// Adds data that a session has lost to the list in the reply, unless the list is full.
fn list_missing(name: &SessionName, missing: v1::MissingBlock, reply: &mut v1::FsckReply) {
    if reply.missing.len() < MAX_MISSING {
        let (namespace_id, session_id) = (name.namespace.0, name.id.as_str().to_owned());
        reply.missing.push(v1::MissingBlock { namespace_id, session_id, ..missing });
    }
}
