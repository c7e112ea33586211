//! The protocol of KVKeep: the messages and services of `kvkeep/v1`, generated from the `.proto` files.
//!
//! `types.proto` has the common types, `blocks.proto` the calls on blocks and their gRPC service, `sessions.proto` the calls on
//! sessions, `wire.proto` the envelope of the block protocol, `nodes.proto` the messages between nodes, and `admin.proto` the
//! calls for operators.

mod codec;

/// Version 1 of the protocol.
#[allow(
    missing_docs,
    clippy::doc_markdown,
    clippy::large_enum_variant,
    reason = "generated; the .proto files are documented"
)]
pub mod v1 {
    tonic::include_proto!("kvkeep.v1");

    /// Encoded `FileDescriptorSet` of this package, for gRPC reflection.
    pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/kvkeep_v1.bin"));
}

/// Major version of the protocol. Clients work with all servers of the same major version.
pub const PROTOCOL_MAJOR: u32 = 1;
/// Minor version of the protocol.
pub const PROTOCOL_MINOR: u32 = 0;
/// Metadata key of a failed gRPC call. Its value is the encoded `v1::ErrorDetail`.
pub const ERROR_DETAIL_KEY: &str = "kvkeep-error-bin";
/// Metadata key of a gRPC call: the instance that owns its leases and reservations, in hexadecimal digits.
pub const INSTANCE_KEY: &str = "kvkeep-instance";
/// Metadata key of a gRPC call: the tenant for which an administrator acts, percent-encoded.
pub const TENANT_KEY: &str = "kvkeep-tenant";
/// Metadata key of the reply to an authenticated gRPC call: `v1::HelloReply::server_epoch`, in decimal digits.
pub const SERVER_EPOCH_KEY: &str = "kvkeep-server-epoch";
