//! Reads complete lists, manifests and token ids, page by page.
//!
//! Each page of a session names the revision of the one before, and the server refuses it unless the session has only grown since. All
//! pages are therefore parts of the state that the last one has.

use std::time::Instant;

use bytes::Bytes;
use kvkeep_core::session::{EXPECTED_REVISION, SessionRevision};
use kvkeep_wire::sessions::{ManifestBlock, SessionInfo};

use crate::call::Call;
use crate::error::{Error, Result};
use crate::sessions::Sessions;
use crate::sessions::info::{ListSessions, Tokens};
use crate::started_call::StartedCall;

/// Reads the blocks of a session page by page. It includes blocks that are appended in the meantime, and fails with `conflict` after
/// any other change of them.
pub struct ManifestWalk<'a> {
    sessions: &'a Sessions,
    id: &'a str,
    call: &'a Call,
    next: u64,
    end: Option<u64>,
    revision: Option<SessionRevision>,
}

impl ManifestWalk<'_> {
    /// Returns the next blocks, or `None` after the last one.
    pub async fn next_page(&mut self) -> Result<Option<Vec<ManifestBlock>>> {
        self.read_page(self.call).await
    }

    async fn read_page(&mut self, call: &Call) -> Result<Option<Vec<ManifestBlock>>> {
        if self.end.is_some_and(|end| self.next >= end) {
            return Ok(None);
        }
        let (page, revision) = self.sessions.manifest_page(self.id, (self.next, 0), false, self.revision, call).await?;
        if page.blocks.is_empty() && page.total > self.next {
            return Err(
                Error::protocol("a page of a manifest is empty, but not the last one").with("session_id", self.id)
            );
        }
        self.next += page.blocks.len() as u64;
        self.end = Some(page.total);
        self.revision = revision;
        Ok((!page.blocks.is_empty()).then_some(page.blocks))
    }

    /// Returns the index of the first block on the next page.
    pub fn block(&self) -> u64 {
        self.next
    }
}

impl Sessions {
    /// Returns the first `limit` matching sessions, and whether there are more.
    pub async fn list(&self, which: &ListSessions, limit: usize, call: &Call) -> Result<(Vec<SessionInfo>, bool)> {
        self.collect(which, false, limit, call).await
    }

    /// As [`Self::list`], without the idle sessions that have left the cluster. It makes no request to the archive.
    pub async fn list_active(
        &self,
        which: &ListSessions,
        limit: usize,
        call: &Call,
    ) -> Result<(Vec<SessionInfo>, bool)> {
        self.collect(which, true, limit, call).await
    }

    async fn collect(
        &self,
        which: &ListSessions,
        active_only: bool,
        limit: usize,
        call: &Call,
    ) -> Result<(Vec<SessionInfo>, bool)> {
        let started = StartedCall::new(call);
        let (mut sessions, mut token, mut seen) = (Vec::new(), Bytes::new(), std::collections::HashSet::new());
        loop {
            let want = u32::try_from(limit - sessions.len()).unwrap_or(u32::MAX);
            let page = self.page(which, active_only, &token, want, &started.rest()).await?;
            // A session that leaves the cluster between two pages appears twice.
            sessions.extend(page.sessions.into_iter().filter(|s| seen.insert((s.handle.namespace, s.id.clone()))));
            token = page.next_page_token;
            let more = !token.is_empty() || sessions.len() > limit;
            sessions.truncate(limit);
            if sessions.len() == limit || !more {
                return Ok((sessions, more));
            }
        }
    }

    /// Reads the blocks of a session from `first` on. Each page is a separate call.
    pub fn walk_manifest<'a>(&'a self, id: &'a str, first: u64, call: &'a Call) -> ManifestWalk<'a> {
        ManifestWalk { sessions: self, id, call, next: first, end: None, revision: None }
    }

    /// Repeats a read that an edit has interrupted, until the deadline of the call.
    async fn uninterrupted<T, F: Future<Output = Result<T>>>(
        &self,
        call: &Call,
        read: impl Fn(Call) -> F,
    ) -> Result<T> {
        let started = StartedCall::new(call);
        let until = Instant::now() + self.ns.client.shared.within(call);
        loop {
            match read(started.rest()).await {
                Err(error)
                    if error.context().any(|(field, _)| field == EXPECTED_REVISION) && Instant::now() < until => {}
                result => return result,
            }
        }
    }

    /// Returns all blocks of one state of a session.
    pub async fn manifest_all(&self, id: &str, call: &Call) -> Result<Vec<ManifestBlock>> {
        self.uninterrupted(call, |call| async move { self.read_manifest(id, None, &call).await }).await
    }

    pub(super) async fn read_manifest(
        &self,
        id: &str,
        since: Option<SessionRevision>,
        call: &Call,
    ) -> Result<Vec<ManifestBlock>> {
        let started = StartedCall::new(call);
        let mut walk = ManifestWalk { revision: since, ..self.walk_manifest(id, 0, call) };
        let mut blocks = Vec::new();
        while let Some(page) = walk.read_page(&started.rest()).await? {
            blocks.extend(page);
        }
        Ok(blocks)
    }

    /// Returns all token ids and content of one state of a session. If `damaged` is set, they end before the damage.
    pub async fn tokens_all(&self, id: &str, call: &Call) -> Result<Tokens> {
        self.tokens_from(id, 0, call).await
    }

    /// Returns the token ids and content from the token `first` on, as [`Self::tokens_all`].
    pub async fn tokens_from(&self, id: &str, first: u64, call: &Call) -> Result<Tokens> {
        Ok(self.tokens_with_revision(id, first, None, call).await?.0)
    }

    /// As [`Self::tokens`], or without a `count` as [`Self::tokens_from`]. Also returns the revision of the state that was read, unless the
    /// server is of a release up to 0.5.
    pub async fn tokens_with_revision(
        &self,
        id: &str,
        first: u64,
        count: Option<u32>,
        call: &Call,
    ) -> Result<(Tokens, Option<SessionRevision>)> {
        self.uninterrupted(call, |call| async move { self.read_tokens(id, (first, count), None, &call).await }).await
    }

    pub(super) async fn read_tokens(
        &self,
        id: &str,
        (first, count): (u64, Option<u32>),
        mut since: Option<SessionRevision>,
        call: &Call,
    ) -> Result<(Tokens, Option<SessionRevision>)> {
        if let Some(count) = count {
            return self.tokens_page(id, (first, count), since, call).await;
        }
        let started = StartedCall::new(call);
        let mut all = Tokens::default();
        loop {
            let (page, revision) =
                self.tokens_page(id, (first + all.ids.len() as u64, 0), since, &started.rest()).await?;
            since = revision;
            let got = page.ids.len();
            all.ids.extend(page.ids);
            all.content.extend(page.content);
            all.total = page.total;
            all.damaged = page.damaged;
            if all.damaged || first + all.ids.len() as u64 >= all.total {
                return Ok((all, revision));
            }
            if got == 0 {
                return Err(
                    Error::protocol("a page of token ids is empty, but not the last one").with("session_id", id)
                );
            }
        }
    }
}
