//! The section `[limits]` of the configuration.

use kvkeep_core::layout::MAX_PART_BYTES;
use serde::{Deserialize, Serialize};

use crate::size::ByteSize;

/// Limits of requests and clients. An engine instance is one running engine with all its processes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LimitsSection {
    /// Maximum number of keys in one call, other than a lookup or touch. More fail with `too_large`. The SDK splits larger calls.
    pub max_batch_keys: u32,
    /// Maximum number of keys in one lookup or touch, which name whole prompts. More fail with `too_large`. The SDK looks up only
    /// this many blocks of a longer prompt, or as many as fit into `limits.max_envelope_bytes`.
    pub max_prompt_keys: u32,
    /// Maximum number of prefixes in one lookup call. More fail with `too_large`.
    pub max_lookup_queries: u32,
    /// Largest part of a block, 1KiB to 128MiB and at most 1/8 of `dram.bytes`. Larger parts fail with `too_large`.
    pub max_part_bytes: ByteSize,
    /// Maximum payload in one message of a write or get, 4KiB to 4MiB. Larger parts travel in several messages.
    pub max_chunk_bytes: u32,
    /// Maximum memory that one reserve gets. The client asks again for the rest of its blocks.
    pub max_reserve_bytes: ByteSize,
    /// Maximum memory that all clients together have reserved and not committed yet. A client can use at most as much as it
    /// leaves to the others. More fails with `throttled`. 0: 1/4 of `dram.bytes`.
    pub max_reserved_bytes: ByteSize,
    /// Time to write and commit a reserved part, in milliseconds. After it, the reservation ends and its memory is free
    /// again.
    pub reservation_ms: u32,
    /// Time without progress after which a put counts as stalled, in milliseconds. Every other put may then write its parts, and its
    /// memory no longer counts for `limits.max_reserved_bytes`. Stalled puts can hold twice that limit, at most half of `dram.bytes`.
    /// Beyond that, their reservations end when another put needs the memory.
    pub stall_ms: u32,
    /// Maximum number of leases of one engine instance. More fail with `throttled`.
    pub max_leases_per_instance: u32,
    /// Maximum number of blocks under the leases of one engine instance. More fail with `throttled`.
    pub max_leased_blocks_per_instance: u32,
    /// Longest time to live of a lease, in milliseconds. Longer ones are shortened. Clients can renew a lease.
    pub max_lease_ttl_ms: u32,
    /// Time to live of a lease if the client names none, in milliseconds.
    pub default_lease_ttl_ms: u32,
    /// Longest life of a lease with all its renewals, in milliseconds. Then the lease ends.
    pub max_lease_life_ms: u32,
    /// Maximum number of gets and puts that move blocks at the same time. While this limit is reached for over 100 ms, the
    /// server is overloaded: lookups, and puts that can be dropped, fail with `throttled`. 0: 4 for each processor.
    pub max_transfers: u32,
    /// Longest deadline of a call, in milliseconds. Longer ones are shortened.
    pub max_deadline_ms: u32,
    /// Deadline of a call if the client names none, in milliseconds.
    pub default_deadline_ms: u32,
    /// Time for an engine instance to connect again after its last connection has closed, in milliseconds. Then its leases
    /// and reservations end.
    pub instance_grace_ms: u32,
    /// Maximum number of blocks that have a whole entry in the directory, at about 120 bytes each. Puts of more blocks fail with
    /// `full`. Folded blocks do not count. A start keeps all stored blocks, and warns if there are more.
    pub max_blocks: u32,
    /// Maximum number of folded blocks: cold blocks on NVMe that take about 24 bytes of memory each. Further ones keep their whole
    /// entries. 0: one for each 4KiB of `nvme.bytes`, at most 1073741824.
    pub max_cold_blocks: u32,
    /// Maximum number of evicted blocks that the eviction policy remembers, at 38 bytes each. At the limit, it forgets most
    /// of the oldest.
    pub max_ghosts: u32,
    /// Maximum number of blocks in the pinned sessions of one tenant. More fail with `too_large`.
    pub max_pinned_blocks: u32,
    /// Maximum number of events that are kept for watchers. A watcher that falls further back receives a notice that it
    /// missed events.
    pub max_events: u32,
    /// Maximum number of clients that watch events at the same time. More fail with `throttled`.
    pub max_watchers: u32,
    /// Maximum number of events that are kept for `explain`. The oldest are dropped first.
    pub max_history: u32,
    /// Maximum number of parts that are being prefetched or wait for it. More are refused.
    pub max_prefetch_queue: u32,
    /// Memory for the parts that the gets of one engine instance have read and its client has not received yet, at most
    /// 1/32 of `dram.bytes`. At the limit, the server reads the next part when the client has received an earlier one. 0: 32MiB
    /// for each drive, or for every 8 processors if that is more.
    pub get_read_ahead_bytes: ByteSize,
    /// Maximum memory that one engine instance can register. More fails with `too_large`, and the SDK then sends the blocks through
    /// the socket. 0: the total memory of the host.
    pub max_region_bytes: ByteSize,
    /// Maximum number of memory regions that one engine instance can register. More fail with `throttled`.
    pub max_regions: u32,
    /// Maximum number of pieces of registered memory in one call. More fail with `too_large`.
    pub max_runs: u32,
    /// Maximum memory of the server that one engine instance can read in place, at most half of `dram.bytes`. More fails
    /// with `throttled`. It also limits the slots that an instance copies from or to by itself, and twice as much those of all
    /// instances. 0: 1/4 of `dram.bytes`.
    pub max_mapped_bytes: ByteSize,
    /// Maximum number of concurrent calls on one connection of the block protocol. More fail with `throttled`.
    pub max_calls_per_connection: u32,
    /// Largest message of the block protocol without its payload, 64KiB to 64MiB. The server closes a connection that sends
    /// a larger one.
    pub max_envelope_bytes: u32,
    /// Maximum memory for the requests and replies of all running calls, beside the DRAM tier, at least 32MiB. Each tenant and each
    /// connection gets at most 3/4 of what the others leave. Further calls wait for a while or fail with `throttled`, and a call that
    /// needs more than 1/7 of it can fail with `too_large`.
    pub max_call_memory_bytes: ByteSize,
}

impl Default for LimitsSection {
    fn default() -> Self {
        Self {
            max_batch_keys: 8192,
            max_prompt_keys: 1 << 18,
            max_lookup_queries: 256,
            max_part_bytes: ByteSize(MAX_PART_BYTES),
            max_chunk_bytes: 1 << 20,
            max_reserve_bytes: ByteSize::mib(256),
            max_reserved_bytes: ByteSize(0),
            reservation_ms: 30_000,
            stall_ms: 2_000,
            max_leases_per_instance: 16_384,
            max_leased_blocks_per_instance: 1 << 22,
            max_lease_ttl_ms: 60_000,
            default_lease_ttl_ms: 10_000,
            max_lease_life_ms: 900_000,
            max_transfers: 0,
            max_deadline_ms: 120_000,
            default_deadline_ms: 30_000,
            instance_grace_ms: 5_000,
            max_blocks: 50_000_000,
            max_cold_blocks: 0,
            max_ghosts: 4 * 1024 * 1024,
            max_pinned_blocks: 1 << 18,
            max_events: 65_536,
            max_watchers: 64,
            max_history: 65_536,
            max_prefetch_queue: 32_768,
            get_read_ahead_bytes: ByteSize(0),
            max_region_bytes: ByteSize(0),
            max_regions: 64,
            max_runs: 65_536,
            max_mapped_bytes: ByteSize(0),
            max_calls_per_connection: 64,
            max_envelope_bytes: 16 << 20,
            max_call_memory_bytes: ByteSize::mib(384),
        }
    }
}
