//! Checks that the settings are in their ranges and agree with each other.

use kvkeep_core::layout::MAX_PART_BYTES;
use kvkeep_core::{Error, ErrorKind, Result};
use kvkeep_tiers::io::MAX_DRIVES;

use super::address::{self, BlockListen};
use super::{Config, MIN_NVME_BYTES};

/// Maximum length of the name of a zone or host, which each heartbeat has.
const MAX_LOCATION_BYTES: usize = 255;
/// Smallest DRAM tier: one arena file with its tables, and space to evict in advance.
const MIN_ARENA_BYTES: u64 = kvkeep_core::host_memory::MIN_DRAM_BYTES;
/// Largest DRAM tier.
const MAX_ARENA_BYTES: u64 = 16 << 40;
/// Smallest `listen.exit_when_idle_ms`: a client that has just started the server needs time to connect.
const MIN_EXIT_WHEN_IDLE_MS: u32 = 100;
/// Largest `listen.exit_when_idle_ms`: 30 days.
const MAX_EXIT_WHEN_IDLE_MS: u32 = 30 * 24 * 3_600_000;

impl Config {
    /// Checks the values of a resolved configuration. The error names the settings that are wrong or contradict each other.
    pub fn check(&self) -> Result<()> {
        /// Fails if the condition is false. The error has the values of the settings after the message.
        macro_rules! require {
            ($condition:expr, $message:expr $(, $section:ident.$field:ident)*) => {
                if !$condition {
                    return Err(Error::new(ErrorKind::Config, $message)
                        $(.with(concat!(stringify!($section), ".", stringify!($field)), &self.$section.$field))*);
                }
            };
        }
        let Self { listen, dram, nvme, sessions, limits, .. } = self;
        let arena = dram.bytes.0;
        require!((1..=64).contains(&self.node_name.len()), "node_name must have 1 to 64 bytes");
        require!(
            arena >= MIN_ARENA_BYTES,
            "dram.bytes must be at least 64MiB: write it with a unit, as in 16GiB",
            dram.bytes
        );
        require!(
            0 < dram.low_watermark_percent
                && dram.low_watermark_percent < dram.high_watermark_percent
                && dram.high_watermark_percent <= 75,
            "the watermarks must be 0 < dram.low_watermark_percent < dram.high_watermark_percent <= 75",
            dram.low_watermark_percent,
            dram.high_watermark_percent
        );
        if let Some(ready) = dram.ready_bytes.filter(|ready| *ready > dram.bytes) {
            let error = Error::new(ErrorKind::Config, "dram.ready_bytes must be at most dram.bytes");
            return Err(error.with("dram.ready_bytes", ready).with("dram.bytes", dram.bytes));
        }
        require!(
            dram.max_dirty_bytes <= dram.bytes,
            "dram.max_dirty_bytes must be at most dram.bytes",
            dram.max_dirty_bytes,
            dram.bytes
        );
        require!(
            dram.nvme_read_reserve_bytes.0 <= arena / 4,
            "dram.nvme_read_reserve_bytes must be at most 1/4 of dram.bytes",
            dram.nvme_read_reserve_bytes,
            dram.bytes
        );
        require!(
            nvme.off || nvme.bytes.0 >= MIN_NVME_BYTES,
            "nvme.bytes must be at least 64MiB: write it with a unit, as in 500GiB, or set nvme.off = true",
            nvme.bytes
        );
        require!(
            nvme.dirs.len() <= MAX_DRIVES && nvme.dirs.iter().all(|dir| !dir.as_os_str().is_empty()),
            "nvme.dirs must have at most 64 folders, and no empty name"
        );
        require!(arena <= MAX_ARENA_BYTES, "dram.bytes must be at most 16TiB", dram.bytes);
        require!(
            nvme.off || (1..=4096).contains(&nvme.max_queue_depth) && nvme.write_behind_depth > 0,
            "nvme.max_queue_depth must be 1 to 4096, and nvme.write_behind_depth at least 1",
            nvme.max_queue_depth,
            nvme.write_behind_depth
        );
        require!(
            limits.max_call_memory_bytes.0 >= 32 << 20,
            "limits.max_call_memory_bytes must be at least 32MiB",
            limits.max_call_memory_bytes
        );
        require!(
            (1024..=MAX_PART_BYTES).contains(&limits.max_part_bytes.0),
            "limits.max_part_bytes must be 1KiB to 128MiB",
            limits.max_part_bytes
        );
        require!(
            limits.max_reserve_bytes.0 >= limits.max_part_bytes.0.min(arena / 4),
            "limits.max_reserved_bytes and limits.max_reserve_bytes must be at least limits.max_part_bytes, or 1/4 of dram.bytes \
             if that is less",
            limits.max_reserved_bytes,
            limits.max_reserve_bytes,
            limits.max_part_bytes
        );
        require!(
            limits.max_reserved_bytes.0 <= arena / 2,
            "limits.max_reserved_bytes must be at most half of dram.bytes",
            limits.max_reserved_bytes,
            dram.bytes
        );
        require!(
            limits.max_mapped_bytes.0 <= arena / 2,
            "limits.max_mapped_bytes must be at most half of dram.bytes",
            limits.max_mapped_bytes,
            dram.bytes
        );
        for (name, value, min, max) in self.bounded() {
            if !(min..=max).contains(&value) {
                let error = Error::new(ErrorKind::Config, "a limit must be at least `min` and at most `max`");
                return Err(error.with(name, value).with("min", min).with("max", max));
            }
        }
        require!(
            0 < limits.default_lease_ttl_ms
                && limits.default_lease_ttl_ms <= limits.max_lease_ttl_ms
                && limits.max_lease_ttl_ms <= limits.max_lease_life_ms,
            "lease times must be 0 < default_lease_ttl_ms <= max_lease_ttl_ms <= max_lease_life_ms",
            limits.default_lease_ttl_ms,
            limits.max_lease_ttl_ms,
            limits.max_lease_life_ms
        );
        require!(
            0 < limits.default_deadline_ms && limits.default_deadline_ms <= limits.max_deadline_ms,
            "deadlines must be 0 < default_deadline_ms <= max_deadline_ms",
            limits.default_deadline_ms,
            limits.max_deadline_ms
        );
        require!(
            (1_000..=86_400_000).contains(&sessions.gc_interval_ms),
            "sessions.gc_interval_ms must be 1000 (1 second) to 86400000 (1 day)",
            sessions.gc_interval_ms
        );
        require!(
            sessions.implicit_percent <= 75,
            "sessions.implicit_percent must be 1 to 75, or 0 to keep all sessions",
            sessions.implicit_percent
        );
        require!(
            listen.exit_when_idle_ms == 0
                || (MIN_EXIT_WHEN_IDLE_MS..=MAX_EXIT_WHEN_IDLE_MS).contains(&listen.exit_when_idle_ms),
            "listen.exit_when_idle_ms must be 0 (never), or 100 ms to 30 days",
            listen.exit_when_idle_ms
        );
        require!(
            self.archive.write_bytes_per_s.0 >= 64 << 10,
            "archive.write_bytes_per_s must be at least 64KiB",
            archive.write_bytes_per_s
        );
        self.archive.check()?;
        self.rdma.check(listen.nodes.is_some())?;
        self.traces.check()?;
        self.record.check()?;
        self.check_listeners()
    }

    /// Returns name, value, minimum and maximum of each number that has both.
    pub(crate) fn bounded(&self) -> [(&'static str, u32, u32, u32); 40] {
        let Self { listen, cluster, limits, .. } = self;
        [
            ("limits.max_chunk_bytes", limits.max_chunk_bytes, 4 << 10, 4 << 20),
            ("limits.max_envelope_bytes", limits.max_envelope_bytes, 64 << 10, 64 << 20),
            ("limits.max_batch_keys", limits.max_batch_keys, 1, 65_536),
            ("limits.max_prompt_keys", limits.max_prompt_keys, 1, 1 << 20),
            ("limits.max_lookup_queries", limits.max_lookup_queries, 1, 4_096),
            ("limits.max_leases_per_instance", limits.max_leases_per_instance, 1, 1 << 20),
            ("limits.max_leased_blocks_per_instance", limits.max_leased_blocks_per_instance, 1, 1 << 26),
            ("limits.max_blocks", limits.max_blocks, 1, 1 << 30),
            ("limits.max_cold_blocks", limits.max_cold_blocks, 0, 1 << 30),
            ("limits.max_ghosts", limits.max_ghosts, 1, 1 << 30),
            ("limits.max_pinned_blocks", limits.max_pinned_blocks, 1, 1 << 24),
            ("limits.max_events", limits.max_events, 1, 1 << 24),
            ("limits.max_watchers", limits.max_watchers, 1, 4_096),
            ("limits.max_history", limits.max_history, 1, 1 << 24),
            ("limits.max_prefetch_queue", limits.max_prefetch_queue, 1, 1 << 20),
            ("limits.max_runs", limits.max_runs, 1, u32::MAX),
            ("limits.max_calls_per_connection", limits.max_calls_per_connection, 1, u32::MAX),
            ("limits.max_transfers", limits.max_transfers, 1, 1 << 20),
            ("limits.reservation_ms", limits.reservation_ms, 1, 600_000),
            ("limits.stall_ms", limits.stall_ms, 1, 600_000),
            ("shutdown.timeout_ms", self.shutdown.timeout_ms, 1_000, 3_600_000),
            ("listen.max_connections", listen.max_connections, 1, 65_536),
            ("cluster.lookup_timeout_ms", cluster.lookup_timeout_ms, 1, 10_000),
            ("cluster.silence_timeout_ms", cluster.silence_timeout_ms, 100, 10_000),
            ("cluster.max_advertisements", cluster.max_advertisements, 1, 1 << 26),
            ("cluster.copies", cluster.copies, 1, 3),
            ("rdma.service_level", self.rdma.service_level, 0, 15),
            ("rdma.pkey_index", self.rdma.pkey_index, 0, u16::MAX.into()),
            ("rdma.queue_pairs", self.rdma.queue_pairs, 1, 16),
            ("archive.requests_per_s", self.archive.requests_per_s, 10, 1_000_000),
            ("archive.list_interval_ms", self.archive.list_interval_ms, 100, 3_600_000),
            ("archive.get_timeout_ms", self.archive.get_timeout_ms, 10, 120_000),
            ("archive.heartbeat_ms", self.archive.heartbeat_ms, 0, 60_000),
            ("archive.max_reads", self.archive.max_reads, 1, 256),
            ("archive.max_writes", self.archive.max_writes, 1, 256),
            ("archive.listed_objects", self.archive.listed_objects, 1, 1 << 26),
            ("archive.scan_objects", self.archive.scan_objects, 1, 1 << 26),
            ("archive.max_active_sessions", self.archive.max_active_sessions, 0, 1_000_000),
            ("archive.nvme_percent", self.archive.nvme_percent, 0, 95),
            ("archive.max_objects", self.archive.max_objects, 1, 1 << 26),
        ]
    }

    fn check_listeners(&self) -> Result<()> {
        let bad = |what: &'static str| Error::new(ErrorKind::Config, what);
        let l = &self.listen;
        if l.tls_cert.is_some() != l.tls_key.is_some() {
            return Err(bad("TLS needs both listen.tls_cert and listen.tls_key, and only one of them is set"));
        }
        let has_tokens = self.auth.tokens_file.is_some() || l.insecure_off_loopback;
        if let Some(metrics) = l.metrics.filter(|m| !m.ip().is_loopback() && !has_tokens) {
            let message = "listen.metrics (--metrics-listen) is not loopback: tokens (auth.tokens_file) are required";
            return Err(bad(message).with("listen.metrics", metrics));
        }
        if let Some(uid) = self.auth.map_uids.difference(&self.auth.unix_uids).next() {
            return Err(bad("a user in auth.map_uids is not in auth.unix_uids: add it there").with("uid", uid));
        }
        if l.nodes.is_some() != self.cluster.secret_file.is_some() {
            return Err(bad("a node of a cluster needs both listen.nodes (--nodes-listen) and cluster.secret_file \
                 (--node-secret), and only one of them is set"));
        }
        if l.nodes.is_none() && (!self.cluster.join.is_empty() || self.cluster.rejoin.is_some()) {
            return Err(bad("to join a cluster, a node needs listen.nodes (--nodes-listen) and cluster.secret_file \
                 (--node-secret)"));
        }
        if l.nodes.is_some() && l.tls_cert.is_some() != self.cluster.ca_file.is_some() {
            return Err(bad(
                "nodes use TLS with each other if both listen.tls_cert and cluster.ca_file are set, and only one of \
                 them is set",
            ));
        }
        let is_bad = |name: &&String| name.len() > MAX_LOCATION_BYTES || name.chars().any(char::is_control);
        if let Some(name) = self.cluster.zone.iter().chain(&self.cluster.host).find(is_bad) {
            let message = "cluster.zone and cluster.host must have at most 255 bytes and no control characters";
            return Err(bad(message).with("bytes", name.len()));
        }
        let has_address = self.cluster.address.is_some();
        if let Some(nodes) = l.nodes.filter(|nodes| !has_address && (nodes.ip().is_unspecified() || nodes.port() == 0))
        {
            return Err(bad(
                "other nodes cannot connect to the address of listen.nodes: set cluster.address to the host and port \
                 at which they reach this node",
            )
            .with("listen.nodes", nodes));
        }
        let grpc = l.grpc.address();
        if grpc.is_none() && l.unix.as_os_str().is_empty() {
            return Err(bad(
                "the node listens nowhere: set listen.grpc (--listen) to an address, or listen.unix (--unix-socket) to a path",
            ));
        }
        address::fits(&l.unix)?;
        let block = match l.block {
            BlockListen::At(block) => Some(block),
            _ => None,
        };
        let is_guarded = l.tls_cert.is_some() && self.auth.tokens_file.is_some() || l.insecure_off_loopback;
        let nodes_are_guarded = l.tls_cert.is_some() || l.insecure_off_loopback;
        if let Some(nodes) = l.nodes.filter(|a| !a.ip().is_loopback() && !nodes_are_guarded) {
            return Err(bad("listen.nodes is not loopback: TLS (listen.tls_cert, listen.tls_key, cluster.ca_file) is required, \
                 because the secret of the nodes would travel in clear text; listen.insecure_off_loopback = true overrides this")
            .with("listen.nodes", nodes));
        }
        for (name, address) in [("listen.grpc", grpc), ("listen.block", block)] {
            if let Some(address) = address.filter(|a| !a.ip().is_loopback() && !is_guarded) {
                return Err(bad("the address is not loopback: TLS (listen.tls_cert, listen.tls_key) and tokens \
                     (auth.tokens_file) are required; listen.insecure_off_loopback = true overrides this")
                .with(name, address));
            }
        }
        Ok(())
    }
}
