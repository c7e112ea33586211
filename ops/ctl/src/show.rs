//! Conversion of messages of the server to JSON.

use std::collections::BTreeSet;

use kvkeep_client::convert::TokenMiss;
use kvkeep_client::{SessionInfo, convert, proto};
use kvkeep_core::{KvLayout, Rule, Tier};
use serde_json::{Value, json};

use crate::output::fields;
use crate::server::label;

/// Returns the name of a tier. `None`: there is none.
pub fn tier(number: i32) -> Option<&'static str> {
    convert::tier_opt_from_proto(number).map(Tier::word)
}

/// Returns the name of a miss reason. `None`: there is none.
pub fn reason(number: i32) -> Option<&'static str> {
    TokenMiss::from_proto(number).map(TokenMiss::word)
}

/// Formats a 64-bit id or version in hexadecimal. As a JSON number, many programs would round it.
pub fn id(n: u64) -> String {
    format!("{n:016x}")
}

/// Converts all items of a list.
pub fn list<T>(items: &[T], convert: impl Fn(&T) -> Value) -> Value {
    items.iter().map(convert).collect()
}

pub fn block(p: &proto::BlockInfo) -> Value {
    let tiers = |parts: &[proto::PartInfo]| {
        let numbers: BTreeSet<_> = parts.iter().flat_map(|part| &part.tiers).collect();
        numbers.into_iter().map(|number| tier(*number)).collect::<Vec<_>>()
    };
    fields!(p =>
        key: hex::encode(&p.key),
        digest: hex::encode(&p.digest),
        index,
        durability: convert::durability_from_proto(p.durability).ok(),
        bytes: p.parts.iter().map(|part| part.bytes).sum::<u64>(),
        tiers: tiers(&p.parts),
        leases, accesses, idle_ms, index_value,
        parts: list(&p.parts, |part| {
            fields!(part => group, rank, bytes, version: id(part.version), tiers: tiers(std::slice::from_ref(part)))
        }),
    )
}

pub fn tier_stats(t: &proto::TierStats) -> Value {
    fields!(t =>
        tier: tier(t.tier),
        gpu: (!t.gpu.is_empty()).then_some(&t.gpu),
        state, capacity_bytes, used_bytes, free_bytes, stranded_bytes,
        used_percent: t.used_bytes.saturating_mul(100).checked_div(t.capacity_bytes),
        parts,
        // 0: nothing was measured yet.
        read_bytes_per_s: (t.read_bytes_per_s != 0).then_some(t.read_bytes_per_s),
    )
}

pub fn namespace(n: &proto::NamespaceInfo) -> Value {
    fields!(n =>
        namespace_id, tenant, name, weights_version, weights_id,
        fingerprint: hex::encode(&n.fingerprint),
        blocks, dram_bytes, nvme_bytes,
        layout: convert::layout_from_proto(n.layout.clone()).ok().map(|l| layout(&l)),
    )
}

fn layout(l: &KvLayout) -> Value {
    let rule = |rule| match rule {
        Rule::All => "all".to_owned(),
        Rule::Window { tokens } => format!("window({tokens})"),
        Rule::State => "state".to_owned(),
    };
    fields!(l =>
        model, dtype, memory_layout, hash_algorithm, hash_seed, tokens_per_block, topology,
        prefill_us_per_token, prefill_doubles_at_tokens, near_row_values,
        groups: list(&l.groups, |g| {
            fields!(g => rule: rule(g.rule), tokens_per_part, ranks, replicated, size: g.size.to_string())
        }),
    )
}

/// Returns `TENANT/NAME` of the namespace with this id. `None`: it is not in the list.
pub fn namespace_label(all: &[proto::NamespaceInfo], id: u32) -> Option<String> {
    all.iter().find(|n| n.namespace_id == id).map(label)
}

/// `namespaces`: the namespace of the session can be one of several.
pub fn session(s: &SessionInfo, namespaces: &[proto::NamespaceInfo]) -> Value {
    let millis = |d: Option<std::time::Duration>| d.map(|d| d.as_millis() as u64);
    fields!(s =>
        session_id: s.id,
        namespace: namespace_label(namespaces, s.handle.namespace.0),
        namespace_id: s.handle.namespace.0,
        weights_version: s.handle.weights_version.0,
        weights_current,
        uid: id(s.uid),
        state: s.state.word(),
        durability: s.kind().word(), blocks, tokens, appends,
        ttl_ms: millis(s.ttl),
        expires_in_ms: millis(s.expires_in),
        priority, attributes,
        parent: s.parent.as_ref().map(|p| json!({ "session_id": p.id, "blocks": p.blocks })),
        pinned, finished, created_unix_ms, changed_unix_ms, replicas,
    )
}
