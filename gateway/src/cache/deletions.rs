//! Deletes the sessions with the KV cache of a deleted conversation, whose token ids reveal its text.
//!
//! A connector saves a request in the background, and can thereby create a session again just after its deletion. The gateway therefore keeps
//! looking for the session for as long as a connector retries.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use kvkeep_client::sessions::ListSessions;
use kvkeep_client::{Call, Client, Result};
use tokio::sync::{Semaphore, oneshot};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::namespaces;

/// Seconds before each further search. Their sum exceeds `RETRY_SECONDS` of the connectors.
pub const PAUSES: [u64; 6] = [1, 3, 10, 30, 90, 200];
/// Deleted conversations that are watched. Further ones are deleted only once.
const MAX_WATCHED: usize = 65_536;
/// Deletions and searches that run at the same time, and the calls of each.
const MAX_RUNNING: usize = 8;
/// Longest wait of a request for its deletion, and of a stopping gateway for all of them after `--shutdown-timeout`.
const MAX_WAIT: Duration = Duration::from_secs(5);

pub struct Deletions {
    running: Arc<Semaphore>,
    tasks: TaskTracker,
    stop: CancellationToken,
}

/// A session in the namespaces of one tenant.
struct Deletion {
    client: Client,
    session: String,
    /// Whether every namespace has deleted the session once, and with it the archived copy.
    is_swept: bool,
}

impl Deletions {
    pub fn new() -> Self {
        let running = Arc::new(Semaphore::new(MAX_RUNNING));
        Self { running, tasks: TaskTracker::new(), stop: CancellationToken::new() }
    }

    /// Begins a deletion, which continues if the result is dropped. The result waits for the first attempt.
    pub fn begin(&self, client: &Client, session: &str) -> impl Future<Output = ()> + use<> {
        let mut deletion = Deletion { client: client.clone(), session: session.to_owned(), is_swept: false };
        let running = Arc::clone(&self.running);
        let stop = self.stop.clone();
        let pauses = if self.tasks.len() < MAX_WATCHED { &PAUSES[..] } else { &[] };
        let (attempted, first_attempt) = oneshot::channel::<()>();
        self.tasks.spawn(async move {
            let mut result = deletion.attempt(&running).await;
            drop(attempted);
            for pause in pauses {
                let is_last = stop.run_until_cancelled(tokio::time::sleep(Duration::from_secs(*pause))).await.is_none();
                result = deletion.attempt(&running).await;
                if is_last {
                    break;
                }
            }
            if let Err(error) = result {
                let session = deletion.session;
                let advice = "find it with `kvkeep session list`, and delete it";
                tracing::warn!(%error, %session, "the KV cache of a deleted conversation may remain: {advice}");
            }
        });
        async { drop(tokio::time::timeout(MAX_WAIT, first_attempt).await) }
    }

    /// Makes a last search for each watched session.
    pub async fn close(&self, extra_time: Duration) {
        self.stop.cancel();
        self.tasks.close();
        if tokio::time::timeout(MAX_WAIT.saturating_add(extra_time), self.tasks.wait()).await.is_err() {
            let count = self.tasks.len();
            let advice = "check `kvkeep session list`";
            tracing::warn!(count, "stopping before the KV cache of all deleted conversations is gone: {advice}");
        }
    }
}

impl Deletion {
    async fn attempt(&mut self, running: &Semaphore) -> Result<()> {
        let _turn = running.acquire().await;
        erase(&self.client, &self.session, self.is_swept).await?;
        self.is_swept = true;
        Ok(())
    }
}

/// Deletes a session in the namespaces of a client's tenant, or with `only_active` in those that list it. Returns whether there was any.
pub async fn erase(client: &Client, session: &str, only_active: bool) -> Result<bool> {
    let call = Call::default();
    let mut handles = namespaces::of_engines(client, &call).await?;
    // A deletion is a write to the session log even if there is no session, whereas a listing only reads.
    if let Some(any) = handles.first().filter(|_| only_active) {
        let which = ListSessions { all_namespaces: true, id_prefix: session.to_owned(), ..Default::default() };
        let (found, _) = client.attach(*any).sessions().list_active(&which, usize::MAX, &call).await?;
        handles
            .retain(|handle| found.iter().any(|each| each.id == session && each.handle.namespace == handle.namespace));
    }
    let delete = async |handle| client.attach(handle).sessions().erase(session, &call).await;
    // One namespace that refuses must not spare the others.
    let results: Vec<_> = stream::iter(handles).map(delete).buffer_unordered(MAX_RUNNING).collect().await;
    results.into_iter().try_fold(false, |_, result| result.map(|_| true))
}
