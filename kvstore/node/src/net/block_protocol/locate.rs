//! A get whose parts the client copies from the arena, because the server cannot access the client's memory.
//!
//! Lower bound: a search in the directory and the checksums of each part. The server does not touch the parts themselves.

use std::time::Duration;

use kvkeep_core::{Result, Tier};
use kvkeep_proto::v1;
use kvkeep_wire::convert;

use crate::api::Api;
use crate::api::lookup::mapped_to_proto;
use crate::clients::connection::ClientHello;

/// Locates the first parts of a get that are in DRAM, and counts them as a get of their own.
pub fn serve(api: &Api, hello: &ClientHello, request: v1::LocateRequest) -> Result<v1::LocateReply> {
    let mut get = request.get.unwrap_or_default();
    let mut get = api.get(api.call(hello, get.ctx.take())?, get)?;
    let located = api.blocks.locate_in_dram(get.handle, if get.current { &get.reads } else { &[] });
    if located.parts.is_empty() {
        return Ok(v1::LocateReply::default());
    }
    get.reads = get.reads[..located.parts.len()].into();
    get.count(&api.blocks);
    let mut meter = get.meter(&api.telemetry);
    let mut bytes = 0;
    for part in &located.parts {
        let part_bytes = part.found.map_or(0, |found| u64::from(found.bytes));
        let tier = convert::tier_to_proto(Tier::Dram);
        meter.reply(&v1::GetReply { item: part.item, part_bytes, tier, last: true, ..Default::default() });
        bytes += part_bytes;
    }
    let speed = request.copy_bytes_per_s;
    meter.expect_copy((speed > 0).then(|| Duration::from_secs_f64(bytes as f64 / speed as f64)));
    Ok(v1::LocateReply { parts: Some(mapped_to_proto(located)) })
}
