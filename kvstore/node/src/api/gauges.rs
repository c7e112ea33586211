//! Collects the gauges of all components, for the metrics and for the call `Stats`.

use std::sync::atomic::Ordering;

use kvkeep_store::StoreUsage;

use super::inspect::InspectApi;
use crate::archive::ArchiveTier;
use crate::telemetry::metrics::NodeGauge;

/// Makes a list of gauges. The doc comment of each is also its description in `/metrics`.
macro_rules! gauges {
    ($($(#[doc = $doc:literal])+ $name:literal => $value:expr,)+) => {
        vec![$(($name, concat!($($doc),+), $value)),+]
    };
}

impl InspectApi {
    /// Returns the current values.
    pub(crate) fn gauges(&self, usage: &StoreUsage) -> Vec<NodeGauge> {
        let (sessions, session_blocks) = self.sessions.group.usage();
        let (regions, region_bytes) = self.clients.regions.usage();
        let cluster = self.cluster.as_deref();
        let [advertised, dropped, known] = cluster.map_or([0; 3], |cluster| cluster.connections.prefixes());
        let spilling = cluster.map(|cluster| cluster.spiller.spilling()).unwrap_or_default();
        let reachable = cluster.map_or(0, |cluster| cluster.connections.answering());
        let peers = cluster.map(|cluster| cluster.remote.links.transports().peers).unwrap_or_default();
        let [repair_rate, short_sessions] = self.sessions.checks.repair();
        let has_leader = self.sessions.group.consensus().leader().is_some();
        let archive = |value: fn(&ArchiveTier) -> u64| self.archive.as_deref().map_or(0, value);
        let listed = self.archive.as_ref().map(|tier| tier.archive.inventory().totals()).unwrap_or_default();
        let scanned =
            self.archive.as_ref().and_then(|tier| tier.lifecycle.scan.progress()).unwrap_or_default().totals();
        gauges! {
            /// Size of all objects in the archive.
            "kvkeep_archive_bytes" => listed.bytes.max(scanned.bytes),
            /// Objects in the archive. For a large one, the result of the last scan.
            "kvkeep_archive_objects" => listed.objects.max(scanned.objects),
            /// Archived blocks that lookups can find (archive.max_blocks).
            "kvkeep_archive_blocks" => archive(|tier| tier.archive.block_index().blocks() as u64),
            /// Sessions of the cluster with changes that this node has not seen in the archive.
            "kvkeep_archive_pending_sessions" => archive(|tier| tier.lifecycle.pending_sessions()),
            /// Longest time for which a session of this node has been due for its upload (archive.delay_ms).
            "kvkeep_archive_upload_lag_seconds" => archive(|tier| tier.lifecycle.upload_lag_ms() / 1000),
            /// Problems of the archive. `kvkeep archive status` describes them.
            "kvkeep_archive_problems" =>
                archive(|tier| tier.lifecycle.problems().len() as u64 + tier.lifecycle.receipt_counter.lost().min(1)),
            /// Objects that are being loaded from the archive, or wait for it (archive.max_reads).
            "kvkeep_archive_loads" => archive(|tier| tier.loads.count()),
            /// Sessions that are being restored from the archive, or wait for it.
            "kvkeep_archive_restores" => archive(|tier| tier.lifecycle.running_restores()),
            /// Blocks that are stored in any tier.
            "kvkeep_blocks" => usage.stored.blocks,
            /// Blocks on NVMe that are folded, so that they take little memory (limits.max_cold_blocks).
            "kvkeep_cold_blocks" => u64::from(usage.cold_blocks),
            /// Memory for the locations of all blocks, without the overhead of the allocator.
            "kvkeep_directory_bytes" => usage.directory_bytes,
            /// Space on NVMe that durable blocks and token ids take, which nothing can evict.
            "kvkeep_durable_bytes" => usage.durable_bytes,
            /// Value of kvkeep_durable_bytes from which NVMe refuses durable KV cache.
            "kvkeep_durable_limit_bytes" => usage.durable_limit_bytes,
            /// Bytes of the parts on NVMe before their compression. Compare it with kvkeep_tier_used_bytes.
            "kvkeep_nvme_uncompressed_bytes" =>
                usage.nvme.as_ref().map_or(0, |nvme| nvme.codecs.iter().map(|codec| codec.part_bytes).sum()),
            /// Memory for compressed and small parts that are being read from NVMe or written to it.
            "kvkeep_nvme_buffer_bytes" => usage.nvme.as_ref().map_or(0, |nvme| nvme.buffer_bytes),
            /// Drives of `nvme.dirs` that have failed and get no more writes.
            "kvkeep_nvme_failed_drives" => usage.nvme.as_ref().map_or(0, |nvme| nvme.failed_drives as u64),
            /// When the TLS certificate expires, in seconds since 1970. 0: there is none.
            "kvkeep_certificate_expires_timestamp_seconds" =>
                self.clients.certificate.get().and_then(|certificate| certificate.expires()).unwrap_or(0),
            /// Evicted blocks that the eviction policy remembers, to learn from their next use.
            "kvkeep_policy_ghosts" => usage.ghosts as u64,
            /// Blocks of pinned sessions.
            "kvkeep_pinned_blocks" => usage.pinned_blocks as u64,
            /// Leases that have not ended.
            "kvkeep_leases" => usage.leases as u64,
            /// Blocks that a lease protects from eviction.
            "kvkeep_leased_blocks" => u64::from(usage.leased_blocks),
            /// Parts that clients have reserved and not committed yet.
            "kvkeep_reservations" => usage.reservations as u64,
            /// Bytes of the replies over gRPC that clients have not received yet, without blocks.
            "kvkeep_unsent_reply_bytes" => self.clients.memory.unsent_reply_bytes.load(Ordering::Relaxed),
            /// Memory that is set aside for the requests and replies of running calls (limits.max_call_memory_bytes).
            "kvkeep_call_memory_bytes" => self.clients.memory.used_bytes(),
            /// Bytes of the parts in kvkeep_reservations.
            "kvkeep_reserved_bytes" => usage.reserved_bytes,
            /// The part of kvkeep_reserved_bytes that is set aside for puts without progress, and does not count for limits.max_reserved_bytes.
            "kvkeep_stalled_bytes" => usage.stalled_bytes,
            /// Bytes in DRAM that write-behind has not written to NVMe yet.
            "kvkeep_dirty_bytes" => usage.dirty_bytes,
            /// Bytes of the DRAM slots that are being read or written, so that they cannot be evicted.
            "kvkeep_dram_pinned_bytes" => usage.arena.pinned_bytes,
            /// Bytes of the DRAM slots that are not used any more because their memory failed a checksum.
            "kvkeep_dram_quarantined_bytes" => usage.arena.quarantined_bytes,
            /// Parts that are being read from NVMe.
            "kvkeep_nvme_reads_in_flight" => usage.nvme_reads as u64,
            /// Memory slots that clients read in place.
            "kvkeep_mapped_slots" => usage.mapped.slots,
            /// Bytes of the slots in kvkeep_mapped_slots.
            "kvkeep_mapped_bytes" => usage.mapped.bytes,
            /// Bytes of mapped slots whose client has disconnected, but may still have the memory mapped.
            "kvkeep_mapped_orphaned_bytes" => usage.mapped.orphaned_bytes,
            /// Sessions of all namespaces.
            "kvkeep_sessions" => sessions as u64,
            /// Blocks that sessions refer to. A block of several sessions counts once for each.
            "kvkeep_session_blocks" => session_blocks,
            /// Sessions of the cluster with a node that lacks some of their durable blocks and copies them.
            "kvkeep_sessions_incomplete" => self.sessions.group.incomplete_count() as u64,
            /// Durable sessions with fewer than cluster.copies complete copies on nodes that answer. Only the leader of the sessions counts
            /// them. Other nodes report 0.
            "kvkeep_sessions_short_of_copies" => short_sessions,
            /// Speed at which this node copies durable blocks that it has missed, as an average of the last seconds.
            "kvkeep_repair_bytes_per_s" => repair_rate,
            /// 1 if sessions can be read and changed on this node, 0 while there is no majority of the voting nodes.
            "kvkeep_has_leader" => u64::from(has_leader),
            /// 1 if this node was removed from its cluster, so that it is not ready for clients.
            "kvkeep_node_removed" => u64::from(self.readiness.is_removed()),
            /// How far the clock of this node differs from that of the voters, in either direction. 0 within a minute.
            "kvkeep_clock_error_seconds" => self.clock_watch.error_seconds(),
            /// Running time for which a lone server still postpones expiry after a large jump of its clock, or a long stop.
            "kvkeep_expiry_postponed_seconds" => self.clock_watch.postponed_seconds(),
            /// Other nodes of the cluster that answer.
            "kvkeep_nodes_reachable" => reachable as u64,
            /// Pairs of cards over which this node reads from other nodes.
            "kvkeep_rdma_pairs" => peers.iter().map(|peer| u64::from(peer.rdma_pairs)).sum(),
            /// Other nodes from which this node reads over TCP although it has `rdma.devices`. `kvkeep status` says why.
            "kvkeep_rdma_peers_on_tcp" =>
                peers.iter().filter(|peer| peer.rdma_pairs == 0 && peer.problem.is_some()).count() as u64,
            /// Prefixes that this node advertises to the other nodes.
            "kvkeep_advertised_prefixes" => advertised,
            /// How often a prefix was not advertised because this node has reached cluster.max_advertisements.
            "kvkeep_unadvertised_prefixes" => dropped,
            /// Prefixes that the other nodes have advertised to this one.
            "kvkeep_known_prefixes" => known,
            /// Prefixes that this node sends to others before their eviction, or receives, at most 4 each.
            "kvkeep_spill_transfers" => spilling.count as u64,
            /// Bytes of the prefixes in kvkeep_spill_transfers, at most a quarter of the tier in each direction.
            "kvkeep_spill_transfer_bytes" => spilling.bytes,
            /// Memory regions that clients have registered.
            "kvkeep_regions" => regions,
            /// Bytes of the regions in kvkeep_regions.
            "kvkeep_region_bytes" => region_bytes,
            /// Settings whose changed file (tokens, TLS certificate) cannot be used, so that the old version stays valid.
            "kvkeep_reload_failures" => self.clients.reload_failures.count() as u64,
            /// Gets and puts that move blocks now. At limits.max_transfers, the server is overloaded.
            "kvkeep_transfers" => u64::from(self.clients.admission.transfers()),
            /// Open connections on all listeners.
            "kvkeep_connections" => u64::from(self.clients.instances.open()),
            /// Open connections on which other nodes make calls. They do not count towards `listen.max_connections`.
            "kvkeep_node_connections" => u64::from(self.clients.instances.of_nodes()),
            /// Clients that receive events about blocks.
            "kvkeep_watchers" => self.clients.watchers.total(),
        }
    }
}
