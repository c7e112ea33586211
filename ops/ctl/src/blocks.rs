//! `block list`, `block show`, `explain` and `events`.

use bytes::Bytes;
use kvkeep_client::{Watch, convert, proto};
use kvkeep_core::MissReason;
use kvkeep_core::ids::{MAX_REQUEST_ID_BYTES, RequestId};
use serde_json::{Value, json};

use crate::args::EventsArgs;
use crate::failure::{Failure, Outcome};
use crate::key::{self, KeyArg};
use crate::output::{cell, fields, rows};
use crate::server::Server;
use crate::show;

/// Reason of a block that the server does not know.
const NEVER_STORED: &str = MissReason::NeverStored.word();
/// Number of keys that are listed if a key is too short.
const MAX_SIMILAR: usize = 5;
/// Reasons for a request without a record.
const NO_RECORD: &str = "\
possible reasons:
  the prompt has less tokens than a block, so the engine did not look it up
  the engine had the whole prompt in its own memory
  the request is too old: the server remembers the last 16,384 lookups and loads since its start
  the engine is SGLang or LMCache, which do not pass the ids of requests to their storage
  the request belongs to another tenant: an administrator can add --tenant NAME
  the engine uses another server, or the id is wrong";

/// `block list`
pub async fn list(server: &Server, namespace: Option<&str>, prefix: Option<&KeyArg>, limit: u32) -> Outcome {
    let (_, ns) = server.namespace(namespace).await?;
    let prefix = prefix.map_or_else(Bytes::new, |p| p.0.clone());
    let (blocks, more) = ns.list(&prefix, limit as usize, &server.call).await?;
    server.out.print("blocks", json!({ "blocks": show::list(&blocks, show::block), "more": more }))
}

/// `block show`
pub async fn show(server: &Server, namespace: Option<&str>, key: &KeyArg) -> Outcome {
    let reply = server.namespace(namespace).await?.1.explain(&key.0, &server.call).await?;
    match &reply.block {
        Some(block) => server.out.print("block", show::block(block)),
        None => Err(Failure::failed(format!("the block is not cached: {}", reply.summary))
            .advise("`kvkeep explain` shows its history")),
    }
}

/// `explain`
pub async fn explain(server: &Server, namespace: Option<&str>, key: &KeyArg) -> Outcome {
    let ns = server.namespace(namespace).await?.1;
    let mut key = key.0.clone();
    let mut reply = ns.explain(&key, &server.call).await?;
    if reply.block.is_none() && reply.history.is_empty() && show::reason(reply.reason) == Some(NEVER_STORED) {
        // Nothing is known of this key. It can be the beginning of another one.
        let (similar, more) = ns.list(&key, MAX_SIMILAR, &server.call).await?;
        match &similar[..] {
            [] => {
                reply.summary =
                    "the key is unknown: it is wrong or incomplete, or its block was not stored since the server \
                                 started, or too long ago"
                        .to_owned();
            }
            [one] => {
                key = one.key.clone();
                reply = ns.explain(&key, &server.call).await?;
            }
            several => {
                let count = format!("{}{}", if more { "more than " } else { "" }, several.len());
                let keys: Vec<_> = several.iter().map(|block| format!("  {}", key::show(&block.key))).collect();
                return Err(Failure::usage(format!("the key is too short: {count} cached blocks begin with it"))
                    .advise(keys.join("\n")));
            }
        }
    }
    let entry = |h: &proto::HistoryEntry| fields!(h => unix_ms, what, tier: show::tier(h.tier), why, index_value);
    let result = fields!(reply =>
        key: hex::encode(&key),
        status: convert::status_from_proto(reply.status).ok(),
        reason: show::reason(reply.reason),
        summary,
        block: reply.block.as_ref().map(show::block),
        history: show::list(&reply.history, entry),
    );
    server.out.print("explain", result)
}

/// `explain --request`
pub async fn explain_request(server: &Server, id: &str) -> Outcome {
    let mut reply = proto::ExplainReply::default();
    let requests: Vec<_> = request_ids(id).iter().filter_map(|id| RequestId::new(id).ok()).collect();
    if requests.is_empty() {
        return Err(Failure::usage(format!(
            "the server stores request ids of at most {MAX_REQUEST_ID_BYTES} bytes, and this one has {}",
            id.len()
        ))
        .advise("engines replace a longer id by a digest, which cannot be searched for"));
    }
    for request in requests {
        reply = server.client.explain_request(&request, &server.call).await?;
        if !reply.calls.is_empty() {
            break;
        }
    }
    if reply.calls.is_empty() {
        return Err(Failure::failed(format!("the server has no record of the request {id}")).advise(NO_RECORD));
    }
    let call = |c: &proto::RequestCall| {
        fields!(c =>
            unix_ms, method,
            request_id: hex::encode(&c.request_id),
            namespace_id: c.handle.map(|h| h.namespace_id),
            keys, hits,
            key: (!c.key.is_empty()).then(|| hex::encode(&c.key)),
            reason: show::reason(c.reason),
            why,
        )
    };
    let result = fields!(reply => request: id, summary, calls: show::list(&reply.calls, call));
    server.out.print_as("explain_request", result, request_text)
}

fn request_text(result: &Value) -> String {
    let line = |call: &Value| {
        let [time, method, hits, keys, why] =
            ["unix_ms", "method", "hits", "keys", "why"].map(|name| cell(name, &call[name]));
        let why = if why.is_empty() { why } else { format!("first miss: {why}") };
        vec![time, method, format!("{hits} of {keys} found"), why]
    };
    let calls = result["calls"].as_array().into_iter().flatten().map(line).collect();
    format!("{}\n\n{}", cell("summary", &result["summary"]), rows(calls))
}

/// Returns the bytes that a request id on the command line can mean: most engines have text ids, others have bytes, which are
/// written in hexadecimal.
fn request_ids(id: &str) -> Vec<Vec<u8>> {
    let text = id.strip_prefix("text:");
    let bytes = if text.is_some() { None } else { hex::decode(id.strip_prefix("0x").unwrap_or(id)).ok() };
    std::iter::once(text.unwrap_or(id).as_bytes().to_vec()).chain(bytes.filter(|bytes| !bytes.is_empty())).collect()
}

/// `events`: prints one line or JSON object per event.
pub async fn events(server: &Server, args: &EventsArgs) -> Outcome {
    let handle = match &args.namespace {
        Some(name) => Some(server.namespace(Some(name)).await?.1.handle),
        None => None,
    };
    let watch = Watch {
        handle,
        snapshot: args.snapshot || !args.follow,
        after_sequence: args.after.unwrap_or_default(),
        want_empty_batches: false,
    };
    let mut stream = server.client.watch_events(&watch, &server.call).await?;
    let mut left = args.limit.unwrap_or(u64::MAX);
    while left > 0
        && let Some(batch) = stream.next_batch().await
    {
        let batch = batch?;
        let sequence = || json!({ "sequence": batch.sequence });
        if batch.gap {
            let text = |_: &Value| "-- events were lost here: start again with --snapshot --".to_owned();
            server.out.print_as("events-gap", sequence(), text)?;
        }
        for e in batch.events.iter().take(usize::try_from(left).unwrap_or(usize::MAX)) {
            server.out.print_as("event", event(e), event_line)?;
            left -= 1;
        }
        if batch.snapshot_end {
            let text = |_: &Value| format!("-- end of the cached blocks (event {}) --", batch.sequence);
            server.out.print_as("events-snapshot-end", sequence(), text)?;
            if !args.follow {
                break;
            }
        }
    }
    Ok(())
}

fn event(e: &proto::Event) -> Value {
    let handle = e.handle.unwrap_or_default();
    let what = e.what().as_str_name().trim_start_matches("WHAT_").to_lowercase();
    fields!(e =>
        sequence,
        what: what,
        namespace_id: handle.namespace_id,
        weights_version: handle.weights_version,
        key: hex::encode(&e.key),
        parent_key: (!e.parent_key.is_empty()).then(|| hex::encode(&e.parent_key)),
        index, token_ids, bytes,
        tier: show::tier(e.tier),
        groups,
    )
}

fn event_line(event: &Value) -> String {
    let text = |name: &str| cell(name, &event[name]);
    let namespace = format!("namespace {}.{}", text("namespace_id"), text("weights_version"));
    let (what, tier, key, index) = (text("what"), text("tier"), text("key"), text("index"));
    format!("{:>8}  {what:<8}  {tier:<5}  {namespace}  {key}  block {index}  {}", text("sequence"), text("bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_id_is_text_and_can_be_hexadecimal() {
        assert_eq!(request_ids("chatcmpl-7f"), [b"chatcmpl-7f"]);
        assert_eq!(request_ids("text:7f3a"), [b"7f3a"]);
        assert_eq!(request_ids("7f3a"), [&b"7f3a"[..], &[0x7f, 0x3a]]);
    }
}
