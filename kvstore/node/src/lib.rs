//! `kvkeepd`: one storage node of KVKeep.
//!
//! Read in this order: `config` -> `node` (joins everything) -> `api` (one function for each request) -> `grpc` and `block`
//! (the protocols) -> `server` (listeners, start and stop). `kvkeep_store` has the blocks. `connection` has the connections and
//! engine instances, `auth` their identities, and `regions` their memory. `unsent_replies` limits the memory for clients that do not read. `admission` refuses work while the node is
//! overloaded. `audit` logs what operators do. `reload` reads changed tokens and certificates (`tls`) again. `traces` sends the
//! durations of calls to a collector. For capacity `planning`, `recorder` writes the prompts to files, and `plan_check` compares
//! each day with a plan.
//!
//! In a cluster, all nodes must agree on the `catalogue` and on `sessions`. Their changes go through `consensus`. `cluster` has
//! the connections to the other nodes. `recover` continues a cluster after most of its voting nodes were lost.
//! `release_0_1` migrates the log of the first release.
//!
//! `archive` copies sessions and `cold_prefixes` to object storage, and back. `encryption` has the keys.
//!
//! The public modules are for tests and examples.

mod address;
mod admission;
mod api;
mod archive;
mod audit;
mod auth;
mod block_protocol;
mod catalogue;
pub mod cli;
mod cluster;
mod cold_prefixes;
pub mod config;
mod config_file;
pub mod connection;
mod consensus;
mod counters;
mod data_folder;
mod detach;
pub mod durations;
mod encryption;
mod fsck_runs;
mod gpu_tiers;
mod grpc;
mod idle;
mod key_destruction;
pub mod limits;
mod listener;
mod loads;
mod machine;
mod metrics;
mod namespaces;
pub mod node;
mod old_clients;
mod plan_check;
mod planning;
mod quota_metrics;
mod quotas;
mod read_budget;
mod recorder;
mod recover;
mod regions;
mod release_0_1;
mod reload;
pub mod request_log;
mod scrape;
mod server;
mod session_prompts;
pub mod sessions;
mod shutdown;
mod signals;
mod slow_log;
mod tls;
mod traces;
pub mod traffic;
mod unsent_replies;

pub use kvkeep_core::size;

#[cfg(test)]
mod tests {
    mod reference;
}
