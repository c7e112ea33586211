//! Restore: loads the blocks of a session into DRAM before a deadline, and reports which of them an engine can use.

use std::sync::Arc;

use kvkeep_core::session::SessionName;
use kvkeep_core::{Error, ErrorKind, MissReason, Result};
use kvkeep_lifecycle::{Intent, MAX_LOOKUPS, Needed, RunningRestore, keeps_moving};
use kvkeep_proto::v1;
use kvkeep_store::lookup::Lookup;
use kvkeep_wire::convert;

use super::ApiCall;
use super::sessions::{SessionApi, named};
use crate::read::WantedSession;
use crate::read::local::{DramLoad, MAX_RUNS, PROGRESS_EVERY, ProgressSender, Stop, missing_run, missing_runs};
use crate::tasks::cut_short;

impl SessionApi {
    /// Restores a session. At the deadline, or if DRAM is full, it returns with the blocks that are loaded by then.
    pub async fn restore_session(
        &self,
        call: &ApiCall,
        request: v1::RestoreSessionRequest,
        progress: &ProgressSender,
    ) -> Result<v1::RestoreProgress> {
        let (_, name) = named(request.name)?;
        if !matches!(request.tier, 0 | 2) {
            return Err(Error::new(ErrorKind::InvalidArgument, "a node restores sessions to dram and nowhere else"));
        }
        let (blocks, caller, info) = (Arc::clone(&self.blocks), call.caller, call.context.info);
        let lost_blocks = match self.bring_back_whole(call, &name, progress).await? {
            Ok(lost_blocks) => lost_blocks,
            Err(so_far) => return Ok(v1::RestoreProgress { weights_current: true, late: true, done: true, ..so_far }),
        };
        let (namespace, session) = self
            .idle
            .with_session(call, &name, (Intent::Read, Needed::Blocks), || self.sessions.session(caller, &name))
            .await?;
        let preparing = async {
            if let Some(tier) = &self.archive {
                tier.find_blocks(&name, &session).await;
            }
            self.sessions.implicit.note_use(&name, &session).await;
        };
        let is_prepared = tokio::time::timeout_at(call.deadline, preparing).await.is_ok();
        if session.priority != 0 {
            self.sessions.hints.apply_priority(&name, &session, 0).await;
        }
        let handle = session.handle(namespace.id);
        let mut reply = v1::RestoreProgress {
            total_blocks: session.blocks(),
            tokens: session.tokens,
            revision: session.revision().to_string(),
            weights_current: handle == namespace.handle(),
            done: true,
            ..Default::default()
        };
        if !reply.weights_current {
            reply.missing = missing_run(0, session.blocks(), MissReason::Weights).into_iter().collect();
            return Ok(reply);
        }
        let lookup = Lookup {
            request_id: call.context.request_id.clone(),
            handle,
            digests: session.manifest.iter().collect(),
            lease: request.lease.map(|l| self.config.limits.lease_term(l.ttl_ms)),
            promote: false,
            statuses: false,
        };
        let wanted = WantedSession { layout: &namespace.layout, session: &session, lookup: &lookup };
        let is_late = self.reads.restore(call.read(), wanted).await? || !is_prepared;
        // A session can have a million blocks, so the lookup needs a thread that can block.
        let lease = lookup.lease.map(|_| call.grants.begin_lease(caller, &lookup.request_id));
        let looking = tokio::task::spawn_blocking(move || {
            let found = blocks.lookup(caller, &info, &lookup)?;
            lease.into_iter().for_each(|lease| lease.grant(found.lease.map(|(id, _)| id)));
            let missing = missing_runs(&blocks, &lookup.digests);
            if lookup.lease.is_none() {
                // A restore counts as an access, even without a lease. As with a lease, the last block is first.
                let last_first = lookup.digests[..found.outcome.prefix_blocks as usize].iter().rev();
                blocks.touch(caller, &lookup.request_id, None, &info, last_first);
            }
            Ok((lookup, found, missing))
        });
        let (mut lookup, found, missing) = looking.await.map_err(|_| cut_short())??;
        reply.usable_blocks = u64::from(found.outcome.prefix_blocks);
        reply.compute_from_token = found.prefix_tokens;
        reply.lease_id = convert::lease_to_proto(found.lease.map(|(id, _)| id));
        reply.missing = missing;
        let why = "it was lost before it was archived, so the session ends before it".to_owned();
        reply.missing.extend(
            missing_run(session.blocks(), lost_blocks, MissReason::Io).map(|run| v1::MissingRun { why, ..run }),
        );
        reply.total_bytes = found.outcome.upper_bytes + found.outcome.lower_bytes;
        let load = DramLoad { blocks: &self.blocks, call: call.read(), progress, reply: &mut reply };
        match load.run(&lookup.digests[..found.outcome.prefix_blocks as usize]).await {
            None => reply.late = is_late,
            Some(Stop::Late) => reply.late = true,
            Some(Stop::Unreadable { index, reason }) => {
                lookup.digests.truncate(index);
                let (blocks, lookup) = (Arc::clone(&self.blocks), Lookup { lease: None, ..lookup });
                let looking = tokio::task::spawn_blocking(move || blocks.lookup(caller, &info, &lookup));
                let found = looking.await.map_err(|_| cut_short())??;
                (reply.usable_blocks, reply.compute_from_token) =
                    (found.outcome.prefix_blocks.into(), found.prefix_tokens);
                reply.missing.splice(..0, missing_run(index as u64, 1, reason));
                reply.missing.truncate(MAX_RUNS);
            }
        }
        self.telemetry.counters.session_restores.one();
        Ok(reply)
    }

    /// Brings back a session or its blocks from the archive, and repairs it if it is damaged. Returns the number of lost blocks that the
    /// settings keep out of the archive, or else the progress at the deadline.
    async fn bring_back_whole(
        &self,
        call: &ApiCall,
        name: &SessionName,
        progress: &ProgressSender,
    ) -> Result<Result<u64, v1::RestoreProgress>> {
        let Some(tier) = &self.archive else { return Ok(Ok(0)) };
        self.blocks.views.of_client(call.caller.tenant, name.namespace)?;
        let (calls, deadline) = (&tier.lifecycle.calls, call.deadline.into_std());
        calls.admit(name, Intent::Read, deadline).await?;
        for _ in 0..MAX_LOOKUPS {
            match calls.begin_return(name, Needed::Blocks, deadline).await? {
                Err(running) => match follow(call, &running, progress).await? {
                    Some(so_far) => return Ok(Err(so_far)),
                    None => continue,
                },
                Ok(arrival) if arrival.session.is_none() => {
                    return Err(
                        Error::new(ErrorKind::UnknownSession, "the session does not exist").with("session", &name.id)
                    );
                }
                Ok(_) => {}
            }
            let Some(repair) = calls.repair_if_damaged(name).await? else { return Ok(Ok(0)) };
            return Ok(follow(call, &repair, progress).await?.map_or_else(|| Ok(repair.lost().blocks), Err));
        }
        Err(keeps_moving(name))
    }
}

/// Reports the progress of a restore from the archive until it ends. Returns the progress at the deadline, if that comes first.
async fn follow(
    call: &ApiCall,
    restore: &RunningRestore,
    progress: &ProgressSender,
) -> Result<Option<v1::RestoreProgress>> {
    let report =
        || v1::RestoreProgress { blocks: restore.blocks(), total_blocks: restore.total_blocks, ..Default::default() };
    while !restore.wait(call.deadline.min(tokio::time::Instant::now() + PROGRESS_EVERY).into_std()).await? {
        if tokio::time::Instant::now() >= call.deadline {
            return Ok(Some(report()));
        }
        // If the client is slow, it gets a later report.
        let _ = progress.try_send(Ok(report()));
    }
    Ok(None)
}
