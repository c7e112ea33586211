//! The live state of a server as JSON: totals since its start, and rates since the reading before.

use std::cmp::Reverse;
use std::fmt::Display;
use std::time::Instant;

use kvkeep_client::convert::TokenMiss;
use kvkeep_client::proto::{LabelLoads, ModelTraffic, StatusReply};
use kvkeep_core::Tier;
use serde_json::{Value, json};

use crate::failure::Outcome;
use crate::output::fields;
use crate::show;
use crate::units::percent;

/// One status of a server, and when it arrived.
pub struct Reading {
    pub at: Instant,
    pub unix_ms: u64,
    pub reply: StatusReply,
}

/// Two readings. Without an earlier one, or after a restart of the server, there are no rates.
struct Change<'a> {
    now: &'a Reading,
    before: Option<&'a Reading>,
}

impl Change<'_> {
    /// Returns how much a total has changed per second. `None`: it is new.
    fn per_s(&self, total: impl Fn(&StatusReply) -> Option<u64>) -> Option<u64> {
        let before = self.before?;
        let grown = total(&self.now.reply)?.saturating_sub(total(&before.reply)?);
        Some((grown as f64 / (self.now.at - before.at).as_secs_f64()).round() as u64)
    }
}

fn counter(reply: &StatusReply, name: &str) -> Option<u64> {
    let counters = reply.stats.as_ref().map(|stats| &stats.counters);
    counters.and_then(|all| all.get(&format!("kvkeep_{name}_total"))).copied()
}

/// Describes a server. `cluster`: the last answer about its cluster, if any.
pub fn describe(now: &Reading, before: Option<&Reading>, cluster: Option<&Outcome<Value>>) -> Value {
    let before = before.filter(|before| before.reply.server_epoch == now.reply.server_epoch);
    let change = &Change { now, before };
    let reply = &now.reply;
    let verdict = cluster.and_then(|reply| reply.as_ref().ok()).unwrap_or(&Value::Null);
    let problem = |problem: &str, next_step: Option<&str>| json!({ "problem": problem, "next_step": next_step });
    let listed = |name: &str| verdict[name].as_array().into_iter().flatten();
    let warned =
        listed("warnings").map(|found| json!({ "problem": found["warning"], "next_step": found["next_step"] }));
    let of_cluster: Vec<_> = listed("problems").cloned().chain(warned).collect();
    // The server warns of some problems of its cluster too, but without their next step.
    let is_repeated = |warning: &str| of_cluster.iter().any(|of| of["problem"].as_str() == warning.split(';').next());
    let warnings = reply.warnings.iter().filter(|warning| !is_repeated(warning));
    let mut problems: Vec<_> = warnings.map(|warning| problem(warning, None)).chain(of_cluster.clone()).collect();
    if let Some(Err(failure)) = cluster {
        problems.push(problem("the state of the cluster is unknown", Some(&failure.message)));
    }
    fields!(reply =>
        unix_ms: now.unix_ms,
        node, state, uptime_ms,
        problems: problems,
        totals: traffic(now.unix_ms, |count| Some(count(reply))),
        rates: traffic(now.unix_ms, |count| change.per_s(|reply| Some(count(reply)))),
        tiers: show::list(reply.stats.as_ref().map_or(&[], |stats| &stats.tiers), show::tier_stats),
        found: tokens_by(change, Tier::ALL, found),
        missed: tokens_by(change, &Vec::from_iter(TokenMiss::all()), missed),
        sessions: show::list(&reply.top_labels, |session| describe_session(change, session)),
        models: show::list(&reply.traffic, |model| describe_model(change, model)),
        nodes: verdict["nodes"],
        cluster: verdict["total"],
    )
}

/// Returns the tokens that were looked up, and those that were found.
pub fn lookup_tokens(reply: &StatusReply) -> (u64, u64) {
    let models = &reply.traffic;
    (models.iter().map(|model| model.lookup_tokens).sum(), models.iter().map(found_tokens).sum())
}

fn found_tokens(model: &ModelTraffic) -> u64 {
    model.found.iter().map(|found| found.tokens).sum()
}

/// Returns the traffic of the whole server. `value` returns a total, or its change per second.
fn traffic(unix_ms: u64, value: impl Fn(&dyn Fn(&StatusReply) -> u64) -> Option<u64>) -> Value {
    let count = |name: &str| value(&|reply| counter(reply, name).unwrap_or_default());
    // Servers up to release 0.4 have only the counter that includes the gets of other nodes.
    let loaded =
        value(&|reply| counter(reply, "loaded_bytes").or_else(|| counter(reply, "get_bytes")).unwrap_or_default());
    let (looked_up, found) = (value(&|reply| lookup_tokens(reply).0), value(&|reply| lookup_tokens(reply).1));
    // Without tokens whose computing time is known, nothing is known about the saved time.
    let timed = count("timed_tokens").filter(|tokens| *tokens > 0);
    let saved_us = timed.and_then(|_| Some(count("avoided_compute_us")? as i64 - count("load_us")? as i64));
    json!({
        "unix_ms": unix_ms,
        "lookup_tokens": looked_up,
        "found_tokens": found,
        "hit_percent": looked_up.zip(found).and_then(|(all, found)| percent(found, all)),
        "saved_ms": saved_us.map(|us| us / 1000),
        "loaded_bytes": loaded,
        "stored_bytes": count("put_bytes"),
        "nvme_read_bytes": count("nvme_read_bytes"),
        "nvme_written_bytes": count("nvme_written_bytes"),
    })
}

/// Returns the tokens that lookups have found in each tier, or missed for each reason. The largest number comes first.
fn tokens_by<T: Copy + Display>(change: &Change<'_>, all: &[T], tokens: impl Fn(&ModelTraffic, T) -> u64) -> Value {
    let total = |reply: &StatusReply, kind| reply.traffic.iter().map(|model| tokens(model, kind)).sum::<u64>();
    let mut kinds: Vec<_> = all.iter().map(|kind| (total(&change.now.reply, *kind), *kind)).collect();
    kinds.retain(|(tokens, _)| *tokens > 0);
    kinds.sort_by_key(|(tokens, _)| Reverse(*tokens));
    show::list(&kinds, |(tokens, kind)| {
        let per_s = change.per_s(|reply| Some(total(reply, *kind)));
        json!({ "name": kind.to_string(), "tokens": tokens, "tokens_per_s": per_s })
    })
}

fn found(model: &ModelTraffic, tier: Tier) -> u64 {
    let found = model.found.iter().filter(|found| show::tier(found.tier) == Some(tier.word()));
    found.map(|found| found.tokens).sum()
}

fn missed(model: &ModelTraffic, reason: TokenMiss) -> u64 {
    let missed = model.missed.iter().filter(|missed| show::reason(missed.reason) == Some(reason.word()));
    missed.map(|missed| missed.tokens).sum()
}

fn describe_session(change: &Change<'_>, l: &LabelLoads) -> Value {
    let per_s = change.per_s(|reply| {
        let same = reply.top_labels.iter().find(|other| (&other.tenant, &other.label) == (&l.tenant, &l.label));
        same.map(|label| label.tokens)
    });
    fields!(l => tenant, session: l.label, tokens, bytes, tokens_per_s: per_s)
}

fn describe_model(change: &Change<'_>, model: &ModelTraffic) -> Value {
    let per_s = change.per_s(|reply| {
        let same = reply.traffic.iter().find(|other| (&other.tenant, &other.model) == (&model.tenant, &model.model));
        same.map(|model| model.lookup_tokens)
    });
    fields!(model =>
        tenant, model,
        lookup_tokens,
        lookup_tokens_per_s: per_s,
        found_tokens: found_tokens(model),
        hit_percent: percent(found_tokens(model), model.lookup_tokens),
        // 0: no engine has reported how long it computes a token.
        saved_ms: (model.saved_us > 0).then_some(model.saved_us / 1000),
    )
}

#[cfg(test)]
mod tests {
    use kvkeep_client::proto::{ClusterStatusReply, NodeInfo};

    use super::*;

    #[test]
    fn a_problem_that_server_and_cluster_both_report_is_shown_once() {
        let nodes = vec![NodeInfo::default()];
        let cluster =
            ClusterStatusReply { nodes, has_majority: true, short_sessions: 1, copies: 2, ..Default::default() };
        let warnings = ["the disk is full", "1 durable session has fewer than 2 copies; see the cluster"];
        let reply = StatusReply { warnings: warnings.map(String::from).into(), ..Default::default() };
        let cluster = crate::live::nodes::describe(&cluster, &[]);
        let state = describe(&Reading { at: Instant::now(), unix_ms: 0, reply }, None, Some(&Ok(cluster)));
        let problems = state["problems"].to_string();
        assert_eq!(["disk is full", "fewer than 2"].map(|text| problems.matches(text).count()), [1, 1], "{problems}");
    }
}
