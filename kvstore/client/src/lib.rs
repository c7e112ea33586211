//! The Rust SDK of KVKeep. Blocks travel over the block protocol (Unix socket or TCP), everything else over gRPC. The
//! benchmarks, the CLI and the Python package use it.
//!
//! ```no_run
//! # async fn f(layout: kvkeep_core::KvLayout, key: bytes::Bytes, block: bytes::Bytes) -> kvkeep_client::Result<()> {
//! use kvkeep_client::{Call, Client, ClientConfig, GetItem, LookupQuery, Put, PutBlock};
//! let client = Client::connect(ClientConfig::from_env()).await?;
//! let ns = client.register_namespace("my-model", &layout, "digest of the weights").await?;
//! let call = Call::default();
//! ns.put(&Put { blocks: vec![PutBlock::of(key.clone(), block)], ..Put::default() }, &call).await?;
//! let found = ns.lookup(&LookupQuery::of(vec![key.clone()]), &call).await?;
//! assert_eq!(found.prefix_blocks, 1);
//! let parts = ns.get(&[GetItem::of(key)], found.lease_id(), &call).await?;
//! assert!(parts[0].is_hit());
//! # Ok(()) }
//! ```
//!
//! Read the modules in this order. No module imports one that comes before it in this list.
//!
//! 1. [`engine`]: the synchronous API for inference engines. [`identity`]: which of them share blocks. [`keys`]: the recommended keys.
//! 2. [`client`]: the async API. [`namespace`], [`lookup`], [`get`] and [`put`] have the calls on blocks,
//!    [`sessions`], [`events`] and [`admin`] the others. `transfer` moves the bytes, with one route for each kind of memory.
//! 3. `stripes`: one transfer on several TCP connections. `rpc`: hello, deadline and retries (limited by [`budget`]) of every call.
//! 4. [`clusters`]: whether the servers of an endpoint belong together.
//!    [`block_protocol`]: connections of the block protocol. [`connection`]: one gRPC connection.
//! 5. `endpoint`: the address of a server. [`embedded`]: private servers that are started on demand.
//!
//! `kvkeep_wire` has the frames and conversions, which the server uses too.
//!
//! Guarantees:
//!
//! - The bytes of a hit are complete, come from one put, and have correct checksums.
//! - Every call ends by its deadline. With memory of a GPU, it also waits for copies that the GPU has started.
//! - A call is repeated only if the repetition is harmless.
//! - Background tasks exist only for HTTP/2. After the start of a private server, one thread also waits for its
//!   process.
//! - A future can be dropped at any moment. The server then frees its reservations after a timeout.

pub mod admin;
pub mod block_protocol;
pub mod budget;
pub mod call;
pub mod client;
pub mod clusters;
pub mod config;
pub mod connection;
mod deprecated;
pub mod embedded;
mod endpoint;
pub mod engine;
pub mod error;
pub mod events;
#[cfg(test)]
mod fake_server;
pub mod get;
pub mod identity;
pub mod keys;
pub mod lookup;
pub mod namespace;
mod process;
mod prompt_report;
pub mod put;
pub mod region;
mod rpc;
#[cfg(test)]
#[path = "../../../tests/server/src/seeds.rs"]
mod seeds;
mod servers;
pub mod sessions;
mod started_call;
mod stripes;
mod transfer;
mod unix_socket;
mod value_layouts;

/// Compiles the Rust examples of `docs/getting-started/embedding.md` with the tests.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/getting-started/embedding.md")]
struct EmbeddingPage;

pub use admin::Admin;
pub use block_protocol::breaker::BreakerState;
pub use block_protocol::faults::Fault;
pub use budget::RetryBudget;
pub use call::Call;
pub use client::Client;
pub use config::{ClientConfig, OnUnreachable, Route, Transport, TransportPreference};
pub use connection::{Hello, Limits};
pub use deprecated::*;
pub use embedded::LocalEndpoint;
pub use engine::{Engine, EngineConfig};
pub use error::{Error, ErrorKind, Result};
pub use events::{EventStream, Watch};
pub use get::item::{GetItem, GetResult};
pub use kvkeep_memory::values::ValueLayout;
/// The generated types of the protocol. Like the protocol, they gain fields, variants and calls in later releases: build messages with
/// `..Default::default()`, and end each `match` with `_`.
pub use kvkeep_proto::v1 as proto;
pub use kvkeep_wire::convert::{self, Retention, SessionHint, SessionState};
pub use lookup::{CachedPrefix, LookupQuery};
pub use namespace::{Lease, Namespace};
pub use prompt_report::{PromptOutcome, PromptReport};
pub use put::{PartOutcome, Put, PutBlock, PutPart};
pub use region::geometry::Geometry;
pub use region::mapped::{MappedBytes, MappedPart};
pub use region::{MemoryOwner, MemorySlice, Region};
pub use rpc::Counters;
pub use sessions::{OpenSession, SessionInfo, Sessions};
pub use transfer::registered::MappedPrefix;
