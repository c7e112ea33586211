//! Decides how long a stopping node keeps serving the other nodes.
//!
//! A client that has put blocks here may send their append to another node, once it has failed over. That node then reads the blocks from
//! this one, which must still be running.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::Instant;

use super::Api;

/// A client counts for this many seconds after its last call.
const REMEMBER_FOR_S: u64 = 60;
/// Time between two checks whether another node still runs.
const POLL: Duration = Duration::from_millis(50);

/// Remembers whether this node has clients that can turn to another one.
pub(crate) struct MobileClients {
    began: Instant,
    /// In seconds since `began`.
    counts_until_s: AtomicU64,
}

impl Default for MobileClients {
    fn default() -> Self {
        Self { began: Instant::now(), counts_until_s: AtomicU64::new(0) }
    }
}

impl MobileClients {
    /// Notes a call of such a client.
    pub fn note(&self) {
        self.counts_until_s.store(self.began.elapsed().as_secs() + REMEMBER_FOR_S, Ordering::Relaxed);
    }

    fn exist(&self) -> bool {
        self.began.elapsed().as_secs() < self.counts_until_s.load(Ordering::Relaxed)
    }
}

/// Waits while another node may need blocks of this one for an append, at most until `limit`.
pub(crate) async fn linger(api: &Api, limit: Instant) {
    let has_sessions = api.sessions.group.usage().0 > 0;
    let Some(cluster) = api.cluster.as_ref().filter(|_| has_sessions && api.mobile_clients.exist()) else { return };
    while Instant::now() < limit && cluster.connections.answering() > 0 {
        tokio::time::sleep(POLL).await;
    }
}
