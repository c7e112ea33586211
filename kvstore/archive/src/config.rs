//! Settings of the archive.

use std::time::Duration;

use kvkeep_codec::Lossless;
use kvkeep_core::size::ByteSize;
use serde::{Deserialize, Serialize};

/// The archive in object storage. All nodes of a cluster need the same settings. See docs/operation/archive.md.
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
    /// Every node lists an archive of up to this many objects completely, so that lookups find all its blocks. Of a larger one, it lists
    /// only the prefixes and the sessions that it works with.
    pub listed_objects: u32,
    /// Number of objects that the leader scans in each `archive.list_interval_ms`, to find lost sessions and orphans. Each takes one
    /// request, and those that the leader knows already do not count.
    pub scan_objects: u32,
    /// The blocks of a durable session leave NVMe after this time without a use, in milliseconds. A session that was used often stays
    /// up to four times as long. 0: they leave only for space.
    pub idle_blocks_ms: u64,
    /// A session leaves the cluster completely after this time without a use, in milliseconds, and up to four times as long if it was
    /// used often. 0: sessions leave only at `archive.max_active_sessions`.
    pub idle_ms: u64,
    /// The sessions that were used least leave the cluster if it has more than this many, or nears another limit. 0: they never leave for that reason.
    pub max_active_sessions: u32,
    /// The blocks of the sessions that were used least leave if durable blocks fill more than this percentage of NVMe or of a quota.
    /// 0: they never leave for space.
    pub nvme_percent: u32,
    /// An idle session keeps only its token ids in the archive once its last change is this old, in milliseconds. It must be at
    /// least `archive.idle_ms`. 0: it keeps its blocks.
    pub keep_blocks_ms: u64,
    /// Whether the blocks of sessions are archived. Without them, a session keeps only its token ids once it is idle, even a durable one.
    pub session_blocks: bool,
    /// The blocks of a session are archived only if they cover at least this many tokens.
    pub blocks_from_tokens: u64,
    /// The blocks of a session are archived only once it was used this often.
    pub blocks_from_uses: u64,
    /// The archive remembers the deletion of a session for this long, in milliseconds. An older backup brings it back. 0: forever.
    pub keep_deletions_ms: u64,
    /// Time between two heartbeats of the owner, in milliseconds. A new cluster takes over after three without a change. 0: 2 s, or less if
    /// `archive.list_interval_ms` is below a second.
    pub heartbeat_ms: u32,
    /// Longest time that a get waits while nothing arrives from the archive, in milliseconds. Then its parts are misses.
    pub get_timeout_ms: u32,
    /// Maximum number of objects whose blocks this node reads at the same time.
    pub max_reads: u32,
    /// Maximum number of sessions whose blocks this node uploads at the same time. Each takes up to 32 MiB of memory.
    pub max_writes: u32,
    /// Maximum number of archived objects of prefixes and active sessions that a node keeps track of, at about 1 KB of memory each. Near the
    /// limit, idle sessions leave the cluster, and at the limit no more prefixes are archived.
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
            listed_objects: 10_000,
            scan_objects: 900,
            idle_blocks_ms: 86_400_000,
            idle_ms: 7 * 86_400_000,
            max_active_sessions: 800_000,
            nvme_percent: 80,
            keep_blocks_ms: 0,
            session_blocks: true,
            blocks_from_tokens: 0,
            blocks_from_uses: 0,
            keep_deletions_ms: 400 * 86_400_000,
            heartbeat_ms: 0,
            get_timeout_ms: 1000,
            max_reads: 8,
            max_writes: 4,
            max_objects: 1 << 19,
            max_blocks: 1 << 23,
        }
    }
}

impl ArchiveSection {
    /// Checks the form of the URL, and the times that depend on each other.
    ///
    /// # Errors
    /// `Config`.
    pub fn check(&self) -> kvkeep_core::Result<()> {
        if self.keep_blocks_ms != 0 && self.keep_blocks_ms < self.idle_ms.max(1000) {
            let message = "archive.keep_blocks_ms must be 0, or at least a second and archive.idle_ms; write a unit, as in \"30days\"";
            return Err(kvkeep_core::Error::new(kvkeep_core::ErrorKind::Config, message)
                .with("archive.keep_blocks_ms", self.keep_blocks_ms)
                .with("archive.idle_ms", self.idle_ms));
        }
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

    /// Returns [`Self::grace_ms`] as a duration.
    pub fn grace(&self) -> Duration {
        Duration::from_millis(self.grace_ms())
    }

    /// Returns `archive.get_timeout_ms` as a duration.
    pub fn get_timeout(&self) -> Duration {
        Duration::from_millis(self.get_timeout_ms.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_are_kept_for_at_least_a_second_and_until_their_session_leaves() {
        let is_valid = |(idle_ms, keep_blocks_ms)| {
            ArchiveSection { idle_ms, keep_blocks_ms, ..ArchiveSection::default() }.check().is_ok()
        };
        let settings = [(0, 30), (5000, 4999), (5000, 5000), (0, 1000), (5000, 0)];
        assert_eq!(settings.map(is_valid), [false, false, true, true, true]);
    }
}
