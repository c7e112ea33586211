//! Refuses clients of KVKeep 0.1. Its protocol has the same version numbers as today's, but gave other meanings to the same fields,
//! so these clients have to be recognized by what they send:
//!
//! - A program that keeps the default name of its client has its version in `Hello`.
//! - Connectors choose their own names. They cannot decode the reply to `Hello` in the block protocol, and fall back to gRPC.
//! - On gRPC, an engine is refused at its first call, and any other client at its first lookup, get or put.

use std::any::Any;

use bytes::{BufMut as _, BytesMut};
use kvkeep_core::{Error, ErrorKind, Result};
use kvkeep_proto::v1;
use kvkeep_proto::v1::envelope::Message;
use kvkeep_wire::frame::HEAD_BYTES;
use prost::Message as _;
use tonic::metadata::MetadataMap;

/// The default values of `HelloRequest.client` in 0.1.
const NAMES: [&str; 4] = ["kvkeep-client/0.1.0", "kvkeep-python/0.1.0", "kvkeepctl/0.1.0", "kvkeep-bench/0.1.0"];
/// The gRPC methods that only 0.1 has.
const METHODS: [&str; 3] =
    ["/kvkeep.v1.Blocks/Match", "/kvkeep.v1.Blocks/RegisterFormat", "/kvkeep.v1.Blocks/AdvanceRevision"];
/// `CLASS_DURABLE` of 0.1, which is not a value of `Durability`.
const CLASS_DURABLE: i32 = 3;

fn refuse_if(is_old: bool) -> Result<()> {
    const MESSAGE: &str = concat!(
        "this client uses the protocol of KVKeep 0.1, which kvkeepd ",
        env!("CARGO_PKG_VERSION"),
        " does not serve: upgrade the kvkeep package of the client, or generate its gRPC code again (docs/operation/upgrading.md)"
    );
    // Clients of 0.1 report this kind, while they take most others for a miss.
    if is_old { Err(Error::new(ErrorKind::InvalidArgument, MESSAGE)) } else { Ok(()) }
}

/// Checks the name of a client.
pub fn check_hello(hello: &v1::HelloRequest) -> Result<()> {
    refuse_if(NAMES.contains(&hello.client.as_str()))
}

/// Checks the path of a gRPC call.
pub fn check_method(path: &str) -> Result<()> {
    refuse_if(METHODS.contains(&path))
}

/// Checks a gRPC request for values that make sense only in 0.1.
pub fn check_request(request: &dyn Any, metadata: &MetadataMap) -> Result<()> {
    refuse_if(if let Some(reserve) = request.downcast_ref::<v1::ReserveRequest>() {
        // The field of `max_bytes` was the enum `retention`.
        reserve.durability == CLASS_DURABLE || matches!(reserve.max_bytes, 1 | 2)
    } else if let Some(get) = request.downcast_ref::<v1::GetRequest>() {
        // This field was the enum `fidelity`.
        matches!(get.chunk_bytes, 1 | 2)
    } else if let Some(open) = request.downcast_ref::<v1::OpenSessionRequest>() {
        open.durability == CLASS_DURABLE
    } else if let Some(list) = request.downcast_ref::<v1::ListSessionsRequest>() {
        list.durability == CLASS_DURABLE
    } else if let Some(release) = request.downcast_ref::<v1::ReleaseRequest>() {
        // An engine begins with an empty release, which later versions of the SDK send only over the block protocol.
        let agent = metadata.get("user-agent").and_then(|agent| agent.to_str().ok());
        agent.is_some_and(|agent| agent.contains(" tonic/"))
            && release.ctx.as_ref().is_some_and(|ctx| ctx.info.is_some() && ctx.deadline_ms != 0)
            && release.lease_ids.len() + release.reservation_ids.len() + release.request_ids.len() == 0
    } else {
        false
    })
}

/// Makes a frame without payload unreadable for 0.1, by putting another member of `Envelope.message` before the real one. Decoders keep
/// the last member of a `oneof`, but those of 0.1 fail at the first, whose field has another type there.
pub fn hide_frame(frame: &mut BytesMut) {
    let map = v1::MapRequest { ctx: Some(v1::CallContext::default()), ..Default::default() };
    let mut envelope = v1::Envelope { message: Some(Message::Map(map)), ..Default::default() }.encode_to_vec();
    envelope.extend_from_slice(&frame[HEAD_BYTES..]);
    frame.clear();
    frame.put_u32_le(envelope.len() as u32);
    frame.put_u32_le(0);
    frame.put_slice(&envelope);
}
