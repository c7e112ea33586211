//! A pass over the pages of the archive, which can take hours. It shows its progress, and the token at which another run can continue.

use std::future::Future;
use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use kvkeep_client::ErrorKind;
use kvkeep_client::proto::ArchivedSessionInfo;
use kvkeep_core::ErrorKind as Refusal;

use crate::failure::{Failure, Outcome};
use crate::server::Server;

/// Number of sessions that a list sorts, or that a question counts.
pub const BATCH_SESSIONS: usize = 10_000;
/// Time between two lines of progress if there is no terminal for a progress bar.
const REPORT_EVERY: Duration = Duration::from_secs(10);
/// Time until the first such line.
const FIRST_REPORT: Duration = Duration::from_secs(1);

/// Returns tenant and namespace of a session.
pub fn label(session: &ArchivedSessionInfo) -> String {
    format!("{}/{}", session.tenant, session.namespace)
}

/// One run of a command over the archive's listing, page by page.
pub struct ArchivePass<'a> {
    pub server: &'a Server,
    /// Only the sessions with this id.
    pub id: Option<&'a str>,
    /// After this time, a batch ends with its next page.
    pub batch_until: Option<Instant>,
    namespace: Option<&'a str>,
    /// Everything before this token was handled.
    token: String,
    /// The token after the last batch. `Some` and empty: the archive has ended.
    next: Option<String>,
    objects: u64,
    /// What the command has done so far.
    done: Option<String>,
    is_resumable: bool,
    bar: ProgressBar,
    next_report: Instant,
}

impl<'a> ArchivePass<'a> {
    /// `resume`: the value of `--resume`, if the command has that flag.
    pub fn new(server: &'a Server, id: Option<&'a str>, namespace: Option<&'a str>, resume: Option<&str>) -> Self {
        let bar = if server.out.json { ProgressBar::hidden() } else { ProgressBar::new_spinner() };
        let token = resume.unwrap_or_default().to_owned();
        let is_resumable = resume.is_some();
        let next_report = Instant::now() + FIRST_REPORT;
        Self {
            server,
            id,
            batch_until: None,
            namespace,
            token,
            next: None,
            objects: 0,
            done: None,
            is_resumable,
            bar,
            next_report,
        }
    }

    pub fn token(&self) -> &str {
        &self.token
    }

    pub fn has_ended(&self) -> bool {
        self.next.as_ref().is_some_and(String::is_empty)
    }

    fn advice(&self) -> Option<String> {
        (self.is_resumable && !self.token.is_empty()).then(|| format!("`--resume {}` continues from here", self.token))
    }

    /// Records that everything before a token was handled, and that this many more objects were read.
    pub fn advance(&mut self, token: String, objects: u64) {
        self.token = token;
        self.objects += objects;
        self.show();
    }

    /// Records what the command has done so far.
    pub fn set_done(&mut self, done: String) {
        self.done = Some(done);
        self.show();
    }

    /// Returns the line of progress.
    pub fn progress(&self) -> String {
        let read = (self.objects > 0).then(|| format!("{} objects read", self.objects));
        [read, self.done.clone(), self.advice()].into_iter().flatten().collect::<Vec<_>>().join(", ")
    }

    fn show(&mut self) {
        let progress = self.progress();
        if self.bar.is_hidden() && !self.server.out.json && !progress.is_empty() && Instant::now() >= self.next_report {
            // A line without a token is of little use, so the next one may follow soon.
            let lacks_token = self.is_resumable && self.token.is_empty();
            self.next_report = Instant::now() + if lacks_token { FIRST_REPORT } else { REPORT_EVERY };
            eprintln!("{progress}");
        }
        self.bar.set_message(progress);
    }

    /// Makes way for a question or another progress bar.
    pub fn hide_progress(&mut self) {
        self.bar.finish_and_clear();
        self.bar = if self.bar.is_hidden() { ProgressBar::hidden() } else { ProgressBar::new_spinner() };
    }

    /// Makes a call. Its failure says how to continue.
    pub async fn attempt<T>(&self, call: impl Future<Output = kvkeep_client::Result<T>>) -> Outcome<T> {
        let is_token_valid =
            |error: &kvkeep_client::Error| error.kind() != ErrorKind::Refused(Refusal::InvalidArgument);
        call.await.map_err(|error| match (self.advice().filter(|_| is_token_valid(&error)), Failure::from(error)) {
            (Some(advice), failure) => failure.advise(advice),
            (None, failure) => failure,
        })
    }

    /// Returns the sessions of the next pages, at least this many unless the archive ends, ordered by their names. Of sessions with the same name, the
    /// newest one is first. `None`: the last call has returned the end.
    pub async fn next_sessions(&mut self, at_least: usize) -> Outcome<Option<Vec<ArchivedSessionInfo>>> {
        if self.has_ended() {
            return Ok(None);
        }
        let server = self.server;
        let mut all = Vec::new();
        let mut token = self.next.take().unwrap_or_else(|| self.token.clone());
        let tenant = server.client.config().tenant.clone();
        loop {
            if all.is_empty() {
                self.token.clone_from(&token);
            }
            let page = self.attempt(server.client.admin().archive_page(self.id, &token, &server.long_call())).await?;
            self.advance(self.token.clone(), page.sessions.iter().map(|session| session.objects).sum());
            all.extend(page.sessions.into_iter().filter(|s| {
                self.id.is_none_or(|id| s.session_id == id)
                    && tenant.as_ref().is_none_or(|tenant| s.tenant == *tenant)
                    && self.namespace.is_none_or(|name| name == s.namespace || name == label(s))
            }));
            token = page.next_page_token;
            if token.is_empty() || all.len() >= at_least || self.batch_until.is_some_and(|at| Instant::now() >= at) {
                break;
            }
        }
        self.next = Some(token);
        all.sort_by_cached_key(|s| (label(s), s.session_id.clone(), std::cmp::Reverse(s.archived_unix_ms)));
        Ok(Some(all))
    }
}

impl Drop for ArchivePass<'_> {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}
