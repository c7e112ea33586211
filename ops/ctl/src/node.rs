//! `tier`, `lease`, `scrub` and `fsck`.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use indicatif::BinaryBytes;
use kvkeep_client::proto;
use kvkeep_core::Tier;
use serde_json::json;

use crate::failure::{Failure, Outcome};
use crate::output::fields;
use crate::server::Server;
use crate::units::counted;
use crate::{cluster, show};

/// Time between two reports of a running scrub.
const SCRUB_STEP: Duration = Duration::from_secs(2);

/// `tier list` and `tier show`
pub async fn tiers(server: &Server, only: Option<Tier>) -> Outcome {
    let stats = server.client.stats(&server.call).await?;
    let Some(only) = only.map(Tier::word) else {
        return server.out.print("tiers", json!({ "tiers": show::list(&stats.tiers, show::tier_stats) }));
    };
    let Some(tier) = stats.tiers.iter().find(|t| show::tier(t.tier) == Some(only)) else {
        return Err(Failure::failed(format!("the server has no {only} tier")));
    };
    // The counters of a tier have its name in theirs.
    let is_of_tier = |(name, _): &(&String, &u64)| name.split('_').any(|word| word == only);
    let mut tier = show::tier_stats(tier);
    tier["counters"] = json!(stats.counters.iter().filter(is_of_tier).collect::<BTreeMap<_, _>>());
    server.out.print("tier", tier)
}

/// `lease list`
pub async fn leases(server: &Server, limit: u32) -> Outcome {
    let reply = server.client.admin().leases(limit, &server.call).await?;
    let lease = |l: &proto::LeaseInfo| {
        let handle = l.handle.unwrap_or_default();
        fields!(l =>
            lease_id: show::id(l.lease_id),
            instance_id: hex::encode(&l.instance_id),
            request_id: hex::encode(&l.request_id),
            namespace_id: handle.namespace_id,
            weights_version: handle.weights_version,
            blocks, ttl_ms, age_ms,
        )
    };
    let more = reply.total as usize > reply.leases.len();
    server.out.print("leases", fields!(reply => total, leases: show::list(&reply.leases, lease), more: more))
}

/// `scrub`
pub async fn scrub(server: &Server, only: Option<Tier>, wait: Duration) -> Outcome {
    let until = Instant::now() + wait;
    let (mut tiers, mut bad, mut checked, mut done) = (Vec::new(), 0, 0, true);
    for tier in only.map_or(vec![Tier::Dram, Tier::Nvme], |tier| vec![tier]) {
        let reply = loop {
            let step = SCRUB_STEP.min(until.saturating_duration_since(Instant::now())).max(Duration::from_millis(1));
            let call = server.call.clone().within(step + server.client.config().deadline);
            let reply = server.client.admin().scrub(tier, step, &call).await?;
            if reply.done || Instant::now() >= until {
                break reply;
            }
            let (parts, bytes) = (counted(reply.checked_parts, "part", "parts"), BinaryBytes(reply.checked_bytes));
            server.out.line(&format!("{tier}: verified {parts} ({bytes}), {} corrupt", reply.bad_parts))?;
        };
        (bad, checked, done) = (bad + reply.bad_parts, checked + reply.checked_parts, done && reply.done);
        tiers.push(fields!(reply => tier: tier, checked_parts, checked_bytes, bad_parts, done));
    }
    server.out.print("scrub", json!({ "bad_parts": bad, "tiers": tiers }))?;
    if bad > 0 {
        let message =
            format!("DAMAGED: {bad} of {checked} copies of parts are corrupt. They were removed from the cache");
        return Err(Failure::damaged(message).advise(
            "check memory and disk (kernel log, SMART), and run `kvkeep fsck`: durable sessions may lack blocks now",
        ));
    }
    if !done {
        let wait = humantime::format_duration(wait);
        let message = format!("UNKNOWN: the check is not finished after {wait}, and continues in the background");
        return Err(Failure::failed(message).advise("repeat the command with a longer --wait-s"));
    }
    server.out.line(&format!("OK: {checked} copies of parts were checked, and none is corrupt"))
}

/// `fsck`: checks that the blocks of durable sessions are stored, that no durable block is left without a session, and that the
/// NVMe index is complete.
pub async fn fsck(server: &Server, collect_garbage: bool, wait: Duration) -> Outcome {
    let call = server.call.clone().within(wait);
    let reply = server.client.admin().fsck(collect_garbage, &call).await?;
    let namespaces = server.namespaces().await?;
    let missing = |m: &proto::MissingBlock| {
        let namespace = show::namespace_label(&namespaces, m.namespace_id);
        let lost = if m.token_ids { "token ids" } else { "block" };
        fields!(m => namespace: namespace, namespace_id, session_id, lost: lost, index, reason: show::reason(m.reason))
    };
    let result = fields!(reply =>
        sessions, blocks, missing_blocks, missing_token_blocks, lost_archived_sessions,
        missing: show::list(&reply.missing, missing),
        durable_parts, unreferenced_parts, unreferenced_bytes, collected_blocks, gc_runs, nvme_parts, unindexed_parts,
        problems: show::list(&reply.problems, |p| fields!(p => problem, next_step)),
    );
    server.out.print_as("fsck", result, cluster::text)?;
    match (verdict(&reply), reply.problems.first()) {
        (Some((why, advice)), _) => Err(Failure::damaged(format!("DAMAGED: {why}")).advise(advice)),
        (None, Some(first)) => Err(Failure::failed(format!("DEGRADED: {}", first.problem)).advise(&first.next_step)),
        (None, None) => server.out.line("OK: all durable sessions are complete"),
    }
}

/// Returns the problems that `fsck` found, and the next step. `None`: no problem.
fn verdict(reply: &proto::FsckReply) -> Option<(String, &'static str)> {
    let (blocks, tokens, unindexed) = (reply.missing_blocks, reply.missing_token_blocks, reply.unindexed_parts);
    let mut bad = Vec::new();
    if (blocks, tokens) != (0, 0) {
        bad.push(format!("sessions are incomplete (missing_blocks={blocks}, missing_token_blocks={tokens})"));
    }
    if reply.lost_archived_sessions != 0 {
        bad.push(format!(
            "{} lost or diverged",
            counted(reply.lost_archived_sessions, "archived session is", "archived sessions are")
        ));
    }
    if unindexed != 0 {
        let parts = counted(unindexed, "stored part", "stored parts");
        bad.push(format!("the NVMe index lacks {parts}, which a restart would lose"));
    }
    let advice = match unindexed {
        0 if reply.lost_archived_sessions != 0 => "`kvkeep archive fsck` shows more",
        0 => {
            "`kvkeep archive restore --all` repairs sessions from the archive if the server has one, and `kvkeep session \
             import FILE` from a backup. Without a copy, delete the session, or let the engine compute its blocks again"
        }
        _ => "write the durable sessions to files before the next restart (`kvkeep session export ID FILE`)",
    };
    (!bad.is_empty()).then(|| (bad.join("; "), advice))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_missing_is_bad_and_what_is_unreferenced_is_not() {
        let mut reply = proto::FsckReply { unreferenced_parts: 3, ..Default::default() };
        assert_eq!(verdict(&reply), None);
        reply.missing_blocks = 2;
        assert!(verdict(&reply).is_some_and(|(why, _)| why.contains("missing_blocks=2")));
        let reply = proto::FsckReply { nvme_parts: 2, unindexed_parts: 1, ..Default::default() };
        assert!(verdict(&reply).is_some_and(|(why, _)| why.contains("lacks 1 stored part,")));
    }
}
