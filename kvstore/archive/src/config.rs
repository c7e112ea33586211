//! Settings of the archive.

use std::time::Duration;

use kvkeep_codec::Lossless;
use kvkeep_core::size::ByteSize;
use serde::{Deserialize, Serialize};

/// The archive in object storage. All nodes of a cluster need the same settings. See docs/archive.md.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ArchiveSection {
    /// Location of the archive: `s3://BUCKET/PATH`, `gs://BUCKET/PATH`, `az://CONTAINER/PATH`, or the absolute path of a folder. Credentials
    /// and endpoint come from the environment, such as `AWS_ACCESS_KEY_ID` and `AWS_ENDPOINT`. Not set: no archive.
    pub url: Option<String>,
    /// Maximum average speed at which this node writes to the archive, in bytes per second.
    pub write_bytes_per_s: ByteSize,
    /// Maximum average number of requests per second that this node makes in the background.
    pub requests_per_s: u32,
    /// A session is archived when it has not changed for this long, in milliseconds. One that keeps changing is archived after 10 times
    /// as long.
    pub delay_ms: u32,
    /// Compression of the parts in the archive, with the values of `nvme.codec`.
    pub codec: Lossless,
    /// Space for prefixes that belong to no session. At the limit, the oldest ones are deleted. 0: only sessions are archived.
    pub prefix_bytes: ByteSize,
    /// Time after which an archived prefix is deleted, in milliseconds.
    pub prefix_ttl_ms: u64,
    /// Time between two listings of the archive, in milliseconds. A listing finds the objects of other nodes. Objects that are
    /// not needed any more are deleted after 10 times as long.
    pub list_interval_ms: u32,
    /// Longest time that a get waits while nothing arrives from the archive, in milliseconds. Then its parts are misses.
    pub get_timeout_ms: u32,
    /// Maximum number of objects whose blocks this node reads at the same time.
    pub max_reads: u32,
    /// Maximum number of objects in the archive. At the limit, nothing more is archived. Each takes about 1 KB of memory on every node.
    pub max_objects: u32,
    /// Maximum number of archived blocks that lookups and gets can find. Each takes about 40 bytes of memory on every node.
    pub max_blocks: u32,
}

impl Default for ArchiveSection {
    fn default() -> Self {
        Self {
            url: None,
            write_bytes_per_s: ByteSize::mib(64),
            requests_per_s: 200,
            delay_ms: 30_000,
            codec: Lossless::Auto,
            prefix_bytes: ByteSize::gib(1024),
            prefix_ttl_ms: 7 * 86_400_000,
            list_interval_ms: 60_000,
            get_timeout_ms: 1000,
            max_reads: 8,
            max_objects: 1 << 19,
            max_blocks: 1 << 23,
        }
    }
}

impl ArchiveSection {
    /// Checks the form of the URL.
    ///
    /// # Errors
    /// `Config`.
    pub fn check(&self) -> kvkeep_core::Result<()> {
        self.url.as_deref().map_or(Ok(()), crate::bucket::check_url)
    }

    /// Returns the time between two listings.
    pub fn list_interval(&self) -> Duration {
        Duration::from_millis(self.list_interval_ms.into())
    }

    /// Returns the time after which every node has seen a change of the archive, and has ended the uploads that it began before.
    pub fn grace_ms(&self) -> u64 {
        10 * u64::from(self.list_interval_ms)
    }
}
