//! Tests of one node, with the real server.
//!
//! - `put_get`, `put_races`, `regions`, `engine`, `namespaces` and `notes` test what engines do, and `grpc` a client without the SDK.
//! - `grpc_callers` tests whose rights such a client has, and `grpc_put` and `grpc_save` its calls that replace work of the SDK.
//! - `gpu` tests memory of GPUs, `gpu_tier` the blocks that stay there, and `regions` both kinds of memory.
//! - `unshared_memory` tests the heap of an engine, `drives` several NVMe folders, and `snapshot` the start after a clean stop.
//! - `access` tests roles, changes of tokens and certificates, and the audit log.
//! - `transports`, `leases`, `tenants`, `quotas`, `events`, `capacity` and `promises` test transports, access, limits and
//!   durability.
//! - `many_tenants` tests how small and large tenants share DRAM, and `reservation_limit` writers that wait for each other.
//! - `tenant_space` tests that leases and pins neither make eviction overshoot nor take a quota.
//! - `statistics` and `traffic` test the numbers in a status, the metrics and the log, `traces` the spans of calls, and
//!   `embedded` tests private servers.
//! - `long_prompts` tests every call with a prompt of a million tokens, and `load_estimates` the verdict "load or recompute".
//! - `compression` tests codecs, near blocks and folded blocks.
//! - `planning` tests the recording of a trace, and the comparison with a plan that is made from it.
//! - `bad_input` and `block_wire` test wrong requests, `clients_die` and `slow_clients` clients that fail, and `overload` too many.
//! - `stalled_writers` tests that nobody waits for another client's put, and `late_calls` that a call leaves nothing behind.
//! - `unreachable_server` tests what clients see if the server fails, and `stale_ids` the ids that they remember from before.
//! - `restart`, `damage`, `eio`, `failpoints`, `kill_loop` and `powercut` test failures of the server and its disk.
//! - `smaller_tiers` tests starts with lower sizes than before, and `full_tiers` sessions in tiers without room.
//! - `settings` tests flags, variables and files as people write them, and that their text stays text in the log.
//! - `released_data` opens what the programs of each release have stored.
//! - `sessions` tests sessions, and `session_loop` their survival of crashes.
//! - `shared_blocks` has many clients that store the same blocks while the server fails.

mod access;
mod bad_input;
mod block_wire;
mod capacity;
mod clients_die;
mod clocks;
mod compression;
mod damage;
mod drives;
mod eio;
mod embedded;
mod engine;
mod events;
mod failpoints;
mod full_tiers;
mod gpu;
mod gpu_tier;
mod grpc;
mod grpc_callers;
mod grpc_put;
mod grpc_save;
mod kill_loop;
mod late_calls;
mod leases;
mod load_estimates;
mod loans;
mod long_prompts;
mod many_tenants;
mod mapped_clients;
mod namespaces;
mod notes;
mod old_clients;
mod overload;
mod planning;
mod powercut;
mod promises;
mod put_get;
mod put_races;
mod quotas;
mod regions;
mod released_data;
mod reservation_limit;
mod restart;
mod session_loop;
mod sessions;
mod settings;
mod shared_blocks;
mod slow_clients;
mod small_parts;
mod smaller_tiers;
mod snapshot;
mod stale_ids;
mod stalled_writers;
mod statistics;
mod tenant_space;
mod tenants;
mod traces;
mod traffic;
mod transports;
mod unreachable_server;
mod unshared_memory;

use kvkeep_client::ClientConfig;
use kvkeep_core::ErrorKind;
use kvkeep_tests::blocks::{found, namespace, put_of, store};
use kvkeep_tests::node::liveness_timeout;

/// Returns the default settings, except that a slow reply of a busy machine does not count as a lost server.
fn patient(endpoint: impl Into<String>) -> ClientConfig {
    ClientConfig { liveness_timeout: liveness_timeout(), ..ClientConfig::to(endpoint) }
}

/// Checks that the server refused a call with this kind of error.
fn is_refused<T>(result: kvkeep_client::Result<T>, kind: ErrorKind) -> kvkeep_client::Error {
    let Err(error) = result else { panic!("the server must refuse with {}", kind.word()) };
    assert_eq!(error.kind(), kvkeep_client::ErrorKind::Refused(kind), "{error}");
    error
}
