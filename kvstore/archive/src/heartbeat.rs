//! Reads and writes the objects that show which cluster owns the archive.
//!
//! Only one cluster may write at a time, and clusters see each other only through the storage. Each takeover creates an
//! object `owner/TERM` with the next number, and the cluster with the highest term keeps rewriting its object to show
//! that it is alive.

use std::sync::Arc;

use kvkeep_core::Result;
use serde::{Deserialize, Serialize};

use crate::bucket::{ArchiveBucket, Urgency};

const FOLDER: &str = "owner";
/// A longer object is no heartbeat.
const MAX_BYTES: u64 = 4096;

/// The content of an object, as JSON.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Heartbeat {
    /// The number in its path, from 1 on.
    #[serde(skip)]
    pub term: u64,
    /// A random number that the owner has chosen for this term.
    pub claim: u64,
    /// A number that the owner has recorded in its own log before. A backup of that log has a lower one.
    pub count: u64,
    /// A random number that was recorded with `count`. It distinguishes two copies of one log.
    pub nonce: u64,
    /// A random number that differs in every beat.
    pub beat: u64,
    /// The time to expect between two beats, in milliseconds.
    pub interval_ms: u64,
    /// When it was stored, on the storage's clock.
    #[serde(skip)]
    pub stored_ms: u64,
}

impl Heartbeat {
    fn path(&self) -> String {
        format!("{FOLDER}/{:020}", self.term)
    }

    fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("JSON can represent all fields")
    }
}

/// Reads and writes heartbeats. Every method fails if a request does.
pub struct Heartbeats(pub(crate) Arc<ArchiveBucket>);

impl Heartbeats {
    /// Returns the one with the highest term. One listing suffices if it shows the `expected` term. A damaged one belongs to nobody.
    pub async fn newest(&self, expected: Option<u64>) -> Result<Option<Heartbeat>> {
        let highest = async || {
            let listing = self.0.list(FOLDER, Urgency::Client).await?;
            let terms =
                listing.iter().filter_map(|one| Some((one.path.rsplit_once('/')?.1.parse().ok()?, one.stored_ms)));
            Result::<Option<(u64, u64)>>::Ok(terms.max())
        };
        let mut found = highest().await?;
        if found.is_none_or(|(term, _)| Some(term) != expected) {
            found = found.max(highest().await?);
        }
        let Some((term, stored_ms)) = found else { return Ok(None) };
        let mut download = self.0.get(&Heartbeat { term, ..Default::default() }.path(), None).await?;
        let mut bytes = Vec::new();
        download.read(download.object_bytes.min(MAX_BYTES) as usize, &mut bytes).await?;
        Ok(Some(Heartbeat { term, stored_ms, ..serde_json::from_slice(&bytes).unwrap_or_default() }))
    }

    /// Begins a term. Returns `false` if the storage refuses that because it exists.
    pub async fn create(&self, first: Heartbeat) -> Result<bool> {
        self.0.create(&first.path(), first.encode()).await
    }

    /// Writes the next beat of a term.
    pub async fn write(&self, beat: Heartbeat) -> Result<()> {
        self.0.put_at_once(&beat.path(), vec![beat.encode()]).await.map(drop)
    }
}
