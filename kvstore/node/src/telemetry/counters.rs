//! Counters of a node that its store does not have. `/metrics` and the call `Stats` use the same names.

kvkeep_store::counters! {
    /// Counters of a node since its start.
    NodeCounters;

    /// Copies from or to registered memory that were cancelled because the client took its memory back.
    revoked_copies => "kvkeep_revoked_copies_total",
    /// Bytes of blocks that this node has sent to clients and nodes outside TLS, with `listen.plain_blocks`.
    plain_sent_bytes => "kvkeep_plain_sent_bytes_total",
    /// Frames that violated the block protocol. The server closes the connection after each of them.
    block_violations => "kvkeep_block_violations_total",
    /// Calls that were denied because the client had not called `Hello`, or had no valid token or right.
    denied_calls => "kvkeep_denied_calls_total",
    /// Calls that took longer than `log.slow_call_ms`. The log has them.
    slow_calls => "kvkeep_slow_calls_total",
    /// Lookups that were refused because the server was overloaded. The engines compute their prompts.
    throttled_lookups => "kvkeep_throttled_lookups_total",
    /// Puts that were refused because the server was overloaded.
    throttled_puts => "kvkeep_throttled_puts_total",
    /// Appends to sessions that were acknowledged.
    session_appends => "kvkeep_session_appends_total",
    /// Restores of sessions that ended, complete or not.
    session_restores => "kvkeep_session_restores_total",
    /// Implicit sessions that this node has deleted because they exceeded their share.
    sessions_evicted => "kvkeep_sessions_evicted_total",
    /// Sessions that were deleted at the end of their time to live.
    sessions_expired => "kvkeep_sessions_expired_total",
    /// Durable blocks that the garbage collection released because no session refers to them.
    gc_collected_blocks => "kvkeep_gc_collected_blocks_total",
    /// Bytes that this node's own clients got. Unlike kvkeep_get_bytes_total, it excludes the gets of other nodes.
    loaded_bytes => "kvkeep_loaded_bytes_total",
    /// Tokens whose KV cache clients loaded from DRAM.
    loaded_dram_tokens => "kvkeep_loaded_dram_tokens_total",
    /// Tokens whose KV cache clients loaded from NVMe.
    loaded_nvme_tokens => "kvkeep_loaded_nvme_tokens_total",
    /// Tokens whose KV cache clients loaded from other nodes.
    loaded_remote_tokens => "kvkeep_loaded_remote_tokens_total",
    /// Tokens whose KV cache clients loaded from the archive.
    loaded_archive_tokens => "kvkeep_loaded_archive_tokens_total",
    /// Requests to the archive, without their repetitions.
    archive_requests => "kvkeep_archive_requests_total",
    /// Requests to the archive that have failed in all their attempts.
    archive_failed_requests => "kvkeep_archive_failed_requests_total",
    /// Bytes that this node has written to the archive.
    archive_written_bytes => "kvkeep_archive_written_bytes_total",
    /// Bytes that this node has read from the archive.
    archive_read_bytes => "kvkeep_archive_read_bytes_total",
    /// Objects in the archive in which this node has found damage. Their blocks are misses.
    archive_damaged_objects => "kvkeep_archive_damaged_objects_total",
    /// Archived sessions that this node has reduced to their token ids.
    archive_token_only_copies => "kvkeep_archive_token_only_sessions_total",
    /// Idle sessions that this node has let leave the cluster.
    sessions_left => "kvkeep_sessions_left_total",
    /// Idle sessions whose blocks this node has let leave the cluster, while their record stays.
    sessions_without_blocks => "kvkeep_session_blocks_left_total",
    /// Sessions, or blocks of a session, that this node has brought back from the archive.
    sessions_returned => "kvkeep_sessions_returned_total",
    /// Prefixes that this node has archived before their eviction.
    archived_prefixes => "kvkeep_archive_prefixes_total",
    /// Lookups for which another node was asked, because it has more of the prefix.
    remote_lookups => "kvkeep_remote_lookups_total",
    /// Lookups for which another node did not answer in time.
    late_remote_lookups => "kvkeep_remote_lookups_late_total",
    /// Lookups that found more of their prefix on another node.
    remote_lookup_hits => "kvkeep_remote_lookup_hits_total",
    /// Replicas of sessions on this node that had missed changes, and have all blocks again.
    completed_replicas => "kvkeep_completed_replicas_total",
    /// Bytes of durable blocks that this node has copied from others because its replicas had missed them.
    repaired_bytes => "kvkeep_repaired_bytes_total",
    /// Bytes of new blocks that this node has sent to others, because their conversation or colder blocks are there.
    placed_bytes => "kvkeep_placed_bytes_total",
    /// Prefixes that this node has offered to another one before their eviction.
    offered_prefixes => "kvkeep_spill_offers_total",
    /// Offers of prefixes that another node has refused or not answered.
    refused_prefixes => "kvkeep_spill_refused_total",
    /// Bytes of blocks that other nodes have copied because this one would have evicted them.
    spilled_bytes => "kvkeep_spill_sent_bytes_total",
    /// Bytes of blocks that this node has copied because another one would have evicted them.
    accepted_bytes => "kvkeep_spill_received_bytes_total",
    /// Blocks in kvkeep_spill_received_bytes_total that were used later.
    reused_blocks => "kvkeep_spill_reused_blocks_total",
    /// Loaded tokens for which the engine or the layout says how long it takes to compute them.
    timed_tokens => "kvkeep_timed_tokens_total",
    /// Time that engines would have needed to compute these tokens, in microseconds.
    avoided_compute_us => "kvkeep_avoided_compute_us_total",
    /// Time that the gets of these tokens took, in microseconds.
    load_us => "kvkeep_load_us_total",
    /// Lookups whose result came too late for the engine, which computed the prompt.
    late_lookups => "kvkeep_late_lookups_total",
    /// Tokens that engines have not saved, because they depend on a load of another connector that failed or is not trusted.
    unvouched_tokens => "kvkeep_unvouched_tokens_total",
    /// Tokens that SGLang or LMCache offered while the server was unreachable, and that could not be saved later.
    hole_outage_tokens => "kvkeep_hole_outage_tokens_total",
    /// Tokens that SGLang or LMCache offered while the weights were being hashed, and that could not be saved later.
    hole_hashing_tokens => "kvkeep_hole_hashing_tokens_total",
    /// Tokens of SGLang or LMCache that the server refused, and that could not be saved later.
    hole_refused_tokens => "kvkeep_hole_refused_tokens_total",
    /// Bytes that GPUs have copied straight from and to the DRAM tier, as their engines report them.
    gpu_direct_bytes => "kvkeep_gpu_direct_bytes_total",
    /// Bytes that GPUs have copied through a buffer of their engine instead.
    gpu_staged_bytes => "kvkeep_gpu_staged_bytes_total",
    /// Lookups and touches that were written to the trace (`record.dir`).
    recorded_prompts => "kvkeep_recorded_prompts_total",
    /// Lookups and touches that are missing in the trace, because its disk was too slow or a write failed.
    unrecorded_prompts => "kvkeep_unrecorded_prompts_total",
}
