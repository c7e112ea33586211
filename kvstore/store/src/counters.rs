//! Counters of a store. `/metrics` and the call `Stats` use the same names.

use std::sync::atomic::{AtomicU64, Ordering};

use kvkeep_core::MissReason;

/// Defines a struct of counters. The doc comment of each one is also its description in `/metrics`. A field in braces is no
/// counter.
#[macro_export]
macro_rules! counters {
    (
        $(#[$about:meta])* $type:ident;
        $($(#[doc = $doc:literal])+ $field:ident => $name:literal,)+
        $({ $(#[$other_doc:meta])* $other:ident: $other_type:ty })?
    ) => {
        $(#[$about])*
        #[derive(Debug, Default)]
        pub struct $type {
            $($(#[doc = $doc])+ pub $field: $crate::counters::Count,)+
            $($(#[$other_doc])* $other: $other_type,)?
        }

        impl $type {
            /// Name and description of every counter.
            pub const HELP: &[(&str, &str)] = &[$(($name, concat!($($doc),+))),+];

            /// Calls `show` with the name and value of every counter.
            pub fn each(&self, mut show: impl FnMut(&'static str, u64)) {
                $(show($name, self.$field.get());)+
            }
        }
    };
}

/// A counter. It only grows.
#[derive(Debug, Default)]
pub struct Count(AtomicU64);

impl Count {
    /// Adds 1.
    pub fn one(&self) {
        self.add(1);
    }

    /// Adds `n`.
    pub fn add(&self, n: u64) {
        self.0.fetch_add(n, Ordering::Relaxed);
    }

    /// Returns the current value.
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// A counter for each reason of a miss.
#[derive(Debug, Default)]
pub struct ReasonCounts([Count; MissReason::ALL.len()]);

impl ReasonCounts {
    /// Adds `n` for a reason.
    pub fn add(&self, reason: MissReason, n: u64) {
        if let Some(count) = MissReason::ALL.iter().position(|r| *r == reason).and_then(|i| self.0.get(i)) {
            count.add(n);
        }
    }

    /// Returns all reasons with their counters.
    pub fn iter(&self) -> impl Iterator<Item = (MissReason, u64)> {
        MissReason::ALL.iter().copied().zip(self.0.iter().map(Count::get))
    }
}

counters! {
    /// Counters of a store since its start.
    StoreCounters;

    /// Parts that clients got from DRAM.
    get_dram_parts => "kvkeep_get_dram_parts_total",
    /// Parts that clients got from NVMe.
    get_nvme_parts => "kvkeep_get_nvme_parts_total",
    /// Parts that clients got from another node, through this one.
    get_remote_parts => "kvkeep_get_remote_parts_total",
    /// Parts that this node has received from other nodes and stored.
    received_parts => "kvkeep_received_parts_total",
    /// Bytes of the parts that this node has received from other nodes and stored.
    received_bytes => "kvkeep_received_bytes_total",
    /// Bytes of the intact parts that this node has read from other nodes with RDMA.
    peer_rdma_bytes => "kvkeep_peer_rdma_bytes_total",
    /// Bytes of the intact parts that this node has read from other nodes over TCP, before compression.
    peer_tcp_bytes => "kvkeep_peer_tcp_bytes_total",
    /// Parts that were requested again over TCP, because their RDMA read failed, took too long or returned wrong bytes.
    rdma_repeated_parts => "kvkeep_rdma_repeated_parts_total",
    /// Parts that clients were allowed to read in place, in the memory of the server.
    mapped_parts => "kvkeep_mapped_parts_total",
    /// Parts that were read from NVMe straight into registered memory, without a slot in DRAM.
    nvme_direct_reads => "kvkeep_nvme_direct_reads_total",
    /// Bytes that clients got from any tier, without parts that they read in place.
    get_bytes => "kvkeep_get_bytes_total",
    /// Parts that a put did not need to send, because they were stored already.
    put_present_parts => "kvkeep_put_present_parts_total",
    /// Parts that the server refused to store.
    put_refused_parts => "kvkeep_put_refused_parts_total",
    /// Parts that were stored.
    put_parts => "kvkeep_put_parts_total",
    /// Bytes that were stored.
    put_bytes => "kvkeep_put_bytes_total",
    /// Parts that were dropped at their commit, because another client had committed the same part first.
    put_superseded_parts => "kvkeep_put_superseded_parts_total",
    /// Reservations that ended without a commit.
    reservations_abandoned => "kvkeep_reservations_abandoned_total",
    /// Parts that were dropped from DRAM and are still on NVMe.
    demoted_parts => "kvkeep_demoted_parts_total",
    /// Blocks of finished sessions that were dropped from DRAM before their memory was needed.
    finished_blocks => "kvkeep_finished_blocks_total",
    /// Parts that were loaded from NVMe into DRAM.
    promoted_parts => "kvkeep_promoted_parts_total",
    /// Parts that were evicted from the last tier that had them.
    evicted_parts => "kvkeep_evicted_parts_total",
    /// Parts that were written to NVMe.
    nvme_written_parts => "kvkeep_nvme_written_parts_total",
    /// Bytes of the parts that were written to NVMe.
    nvme_written_bytes => "kvkeep_nvme_written_bytes_total",
    /// Parts that write-behind did not write to NVMe: they left DRAM before the queue had room, the disk is full, the write budget is spent, or a flush
    /// failed.
    write_behind_dropped => "kvkeep_write_behind_dropped_total",
    /// Bytes of the parts that were read from NVMe.
    nvme_read_bytes => "kvkeep_nvme_read_bytes_total",
    /// Copies of parts, in DRAM or on NVMe, that did not match their checksum.
    corrupt_copies => "kvkeep_corrupt_copies_total",
    /// Copies of parts, in DRAM or on NVMe, that a scrub has compared with their checksum.
    scrubbed_copies => "kvkeep_scrubbed_copies_total",
    /// Parts that were not prefetched because the queue was full (`limits.max_prefetch_queue`).
    prefetch_refused => "kvkeep_prefetch_refused_total",
    /// Requests for DRAM that had to wait because eviction freed no memory at once.
    put_stalls => "kvkeep_put_stalls_total",
    {
        /// Parts that a get did not find, by reason.
        misses: ReasonCounts
    }
}

impl StoreCounters {
    /// Returns the misses for each reason.
    pub fn misses(&self) -> impl Iterator<Item = (MissReason, u64)> {
        self.misses.iter()
    }

    /// Counts a part that a get did not find.
    pub fn missed(&self, reason: MissReason) {
        self.misses.add(reason, 1);
    }
}
