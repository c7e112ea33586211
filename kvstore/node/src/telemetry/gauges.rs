//! Gauges of the whole node. `/metrics` and the call `Stats` use the same names.

/// Defines [`NodeGauges`]. The doc comment of each gauge is also its description in `/metrics`.
macro_rules! gauges {
    ($($(#[doc = $doc:literal])+ $field:ident => $name:literal,)+) => {
        /// The values of the gauges at one moment.
        pub(crate) struct NodeGauges {
            $($(#[doc = $doc])+ pub $field: u64,)+
        }

        impl NodeGauges {
            /// Name and description of every gauge.
            pub const HELP: &[(&str, &str)] = &[$(($name, concat!($($doc),+))),+];

            /// Calls `show` with the name and value of every gauge.
            pub fn each(&self, mut show: impl FnMut(&'static str, u64)) {
                $(show($name, self.$field);)+
            }
        }
    };
}

gauges! {
    /// Size of all objects in the archive.
    archive_bytes => "kvkeep_archive_bytes",
    /// Objects in the archive. For a large one, the result of the last scan.
    archive_objects => "kvkeep_archive_objects",
    /// Archived blocks that lookups can find (archive.max_blocks).
    archive_blocks => "kvkeep_archive_blocks",
    /// Sessions of the cluster with changes that this node has not seen in the archive.
    archive_pending_sessions => "kvkeep_archive_pending_sessions",
    /// Longest time for which a session of this node has been due for its upload (archive.delay_ms).
    archive_upload_lag_seconds => "kvkeep_archive_upload_lag_seconds",
    /// Problems of the archive. `kvkeep archive status` describes them.
    archive_problems => "kvkeep_archive_problems",
    /// Objects that are being loaded from the archive, or wait for it (archive.max_reads).
    archive_loads => "kvkeep_archive_loads",
    /// Sessions that are being restored from the archive, or wait for it.
    archive_restores => "kvkeep_archive_restores",
    /// Blocks that are stored in any tier.
    blocks => "kvkeep_blocks",
    /// Blocks on NVMe that are folded, so that they take little memory (limits.max_cold_blocks).
    cold_blocks => "kvkeep_cold_blocks",
    /// Memory for the locations of all blocks, without the overhead of the allocator.
    directory_bytes => "kvkeep_directory_bytes",
    /// Space on NVMe that durable blocks and token ids take, which nothing can evict.
    durable_bytes => "kvkeep_durable_bytes",
    /// Value of kvkeep_durable_bytes from which NVMe refuses durable KV cache.
    durable_limit_bytes => "kvkeep_durable_limit_bytes",
    /// Bytes of the parts on NVMe before their compression. Compare it with kvkeep_tier_used_bytes.
    nvme_uncompressed_bytes => "kvkeep_nvme_uncompressed_bytes",
    /// Memory for compressed and small parts that are being read from NVMe or written to it.
    nvme_buffer_bytes => "kvkeep_nvme_buffer_bytes",
    /// Drives of `nvme.dirs` that have failed and get no more writes.
    nvme_failed_drives => "kvkeep_nvme_failed_drives",
    /// When the TLS certificate expires, in seconds since 1970. 0: there is none.
    certificate_expires_timestamp_seconds => "kvkeep_certificate_expires_timestamp_seconds",
    /// Evicted blocks that the eviction policy remembers, to learn from their next use.
    policy_ghosts => "kvkeep_policy_ghosts",
    /// Blocks of pinned sessions.
    pinned_blocks => "kvkeep_pinned_blocks",
    /// Leases that have not ended.
    leases => "kvkeep_leases",
    /// Blocks that a lease protects from eviction.
    leased_blocks => "kvkeep_leased_blocks",
    /// Parts that clients have reserved and not committed yet.
    reservations => "kvkeep_reservations",
    /// Bytes of the replies over gRPC that clients have not received yet, without blocks.
    unsent_reply_bytes => "kvkeep_unsent_reply_bytes",
    /// Bytes of the parts in kvkeep_reservations.
    reserved_bytes => "kvkeep_reserved_bytes",
    /// Bytes in DRAM that write-behind has not written to NVMe yet.
    dirty_bytes => "kvkeep_dirty_bytes",
    /// Bytes of the DRAM slots that are being read or written, so that they cannot be evicted.
    dram_pinned_bytes => "kvkeep_dram_pinned_bytes",
    /// Bytes of the DRAM slots that are not used any more because their memory failed a checksum.
    dram_quarantined_bytes => "kvkeep_dram_quarantined_bytes",
    /// Parts that are being read from NVMe.
    nvme_reads_in_flight => "kvkeep_nvme_reads_in_flight",
    /// Memory slots that clients read in place.
    mapped_slots => "kvkeep_mapped_slots",
    /// Bytes of the slots in kvkeep_mapped_slots.
    mapped_bytes => "kvkeep_mapped_bytes",
    /// Bytes of mapped slots whose client has disconnected, but may still have the memory mapped.
    mapped_orphaned_bytes => "kvkeep_mapped_orphaned_bytes",
    /// Sessions of all namespaces.
    sessions => "kvkeep_sessions",
    /// Blocks that sessions refer to. A block of several sessions counts once for each.
    session_blocks => "kvkeep_session_blocks",
    /// Sessions of the cluster with a node that lacks some of their durable blocks and copies them.
    sessions_incomplete => "kvkeep_sessions_incomplete",
    /// Durable sessions with fewer than cluster.copies complete copies on nodes that answer. Only the leader of the sessions counts
    /// them. Other nodes report 0.
    sessions_short_of_copies => "kvkeep_sessions_short_of_copies",
    /// Speed at which this node copies durable blocks that it has missed, as an average of the last seconds.
    repair_bytes_per_s => "kvkeep_repair_bytes_per_s",
    /// 1 if sessions can be read and changed on this node, 0 while there is no majority of the voting nodes.
    has_leader => "kvkeep_has_leader",
    /// Other nodes of the cluster that answer.
    nodes_reachable => "kvkeep_nodes_reachable",
    /// Prefixes that this node advertises to the other nodes.
    advertised_prefixes => "kvkeep_advertised_prefixes",
    /// How often a prefix was not advertised because this node has reached cluster.max_advertisements.
    unadvertised_prefixes => "kvkeep_unadvertised_prefixes",
    /// Prefixes that the other nodes have advertised to this one.
    known_prefixes => "kvkeep_known_prefixes",
    /// Prefixes that this node sends to others before their eviction, or receives, at most 4 each.
    spill_transfers => "kvkeep_spill_transfers",
    /// Bytes of the prefixes in kvkeep_spill_transfers, at most a quarter of the tier in each direction.
    spill_transfer_bytes => "kvkeep_spill_transfer_bytes",
    /// Memory regions that clients have registered.
    regions => "kvkeep_regions",
    /// Bytes of the regions in kvkeep_regions.
    region_bytes => "kvkeep_region_bytes",
    /// Settings whose changed file (tokens, TLS certificate) cannot be used, so that the old version stays valid.
    reload_failures => "kvkeep_reload_failures",
    /// Gets and puts that move blocks now. At limits.max_transfers, the server is overloaded.
    transfers => "kvkeep_transfers",
    /// Open connections on all listeners.
    connections => "kvkeep_connections",
    /// Clients that receive events about blocks.
    watchers => "kvkeep_watchers",
}
