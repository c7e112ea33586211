//! `status`: first how much the cache helps, then health and capacity, then details.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use indicatif::{BinaryBytes, HumanCount};
use kvkeep_client::proto;
use kvkeep_input::printable;
use serde_json::{Value, json};

use crate::failure::{Failure, Outcome};
use crate::output::{cell, fields, millis, rows, table};
use crate::plain_blocks::BlockEncryption;
use crate::server::Server;
use crate::units::{counted, percent};
use crate::{cluster, gpu_copies, show, transports};

/// How each connector learns the time per token, by the beginning of the memory layout that it registers. The first match counts.
const TIMING_ADVICE: [(&str, &str); 5] = [
    (
        "vllm-offload-",
        "send vLLM a new prompt of 256 tokens or more, or set prefill_us_per_token next to the tier's type",
    ),
    ("vllm-", "send vLLM a new prompt of 256 tokens or more, or set prefill_us_per_token in kv_connector_extra_config"),
    (
        "sglang-",
        "send SGLang a new prompt of 256 tokens or more, or set prefill_us_per_token in its options for kvkeep",
    ),
    ("lmcache-", "set prefill_us_per_token in LMCache's adapter_params"),
    ("transformers-", "compute and save 256 new tokens or more, or pass prefill_us_per_token to PrefixStore"),
];
/// The same for programs that use an SDK.
const SDK_TIMING_ADVICE: &str = "set compute_us_per_token in your calls";
/// Why a connector's save has failed: the word in the name of the counter, and its explanation.
const HOLE_CAUSES: [(&str, &str); 3] = [
    ("outage", "an engine offered them while the server was unreachable"),
    ("hashing", "an engine offered them while its weights were being hashed"),
    ("refused", "the server refused them"),
];

/// `status`
pub async fn run(server: &Server) -> Outcome {
    let s = server.client.admin().status(&server.call).await?;
    let namespaces = server.namespaces().await?;
    let stats = s.stats.clone().unwrap_or_default();
    let benefit = benefit(&stats.counters, &s.traffic, &s.top_labels, &namespaces);
    let encryption = BlockEncryption::of(server, &s).await;
    let mut status = fields!(s =>
        endpoint: server.client.config().endpoint,
        benefit: benefit,
        next_step: next_step(&benefit, &namespaces, &server.client.config().endpoint).filter(|_| s.state != "removed"),
        state,
        ready: s.state != "removed" && s.not_ready.is_none(),
        warnings,
        tiers: show::list(&stats.tiers, show::tier_stats),
        node,
        server_version: s.version,
        uptime_ms, data_dir,
        blocks: stats.blocks,
        parts: stats.parts,
        leases: stats.leases,
        leased_blocks: stats.leased_blocks,
        reservations: stats.reservations,
        reserved_bytes: stats.reserved_bytes,
        start_to_first_hit_ms: (s.start_to_first_hit_ms != 0).then_some(s.start_to_first_hit_ms),
        io_engine, arena_page_bytes, adopted_slots, index_entries_at_open, index_open_ms,
        server_epoch: show::id(s.server_epoch),
    );
    if let Some(plan) = &s.plan {
        let quantities = show::list(&plan.quantities, |q| fields!(q => name, predicted, measured, differs));
        status["plan"] = json!({ "window_ms": plan.window_ms, "quantities": quantities });
    }
    if let Some(encryption) = encryption {
        encryption.add_to(&mut status);
    }
    if let Some(found) = &s.transports {
        status["transports"] = transports::to_json(found);
    }
    if let Some(copies) = gpu_copies::to_json(&s) {
        status["gpu_copies"] = copies;
    }
    if server.out.json {
        status["counters"] = json!(stats.counters);
    }
    server.out.print_as("status", status, text)?;
    if s.state == "removed" {
        let (problem, next_step) =
            cluster::removal(&server.client.admin().nodes(&server.call).await.unwrap_or_default());
        return Err(Failure::failed(format!("NOT READY: {problem}")).advise(next_step));
    }
    match s.not_ready {
        Some(found) => Err(Failure::failed(format!("NOT READY: {}", found.problem)).advise(found.next_step)),
        None => Ok(()),
    }
}

/// Returns the tokens that were looked up, found and loaded since the start of the server, and the time that this saved.
pub fn benefit(
    counters: &HashMap<String, u64>,
    traffic: &[proto::ModelTraffic],
    top_labels: &[proto::LabelLoads],
    namespaces: &[proto::NamespaceInfo],
) -> Value {
    let count = |name: &str| counters.get(&format!("kvkeep_{name}_total")).copied().unwrap_or_default();
    let looked_up: u64 = traffic.iter().map(|model| model.lookup_tokens).sum();
    let found = by_name(traffic.iter().flat_map(|model| &model.found).map(|f| (show::tier(f.tier), f.tokens)));
    let missed = by_name(traffic.iter().flat_map(|model| &model.missed).map(|m| (show::reason(m.reason), m.tokens)));
    let found_tokens: u64 = found.values().sum();
    let loaded =
        ["dram", "nvme", "remote", "archive"].map(|tier| (Some(tier), count(&format!("loaded_{tier}_tokens"))));
    let loaded = by_name(loaded.into_iter());
    let (compute_ms, load_ms) = (count("avoided_compute_us") / 1000, count("load_us") / 1000);
    let timed = count("timed_tokens");
    let holes = HOLE_CAUSES.map(|(cause, _)| (Some(cause), count(&format!("hole_{cause}_tokens"))));
    json!({
        "lookups": traffic.iter().map(|model| model.lookups).sum::<u64>(),
        "lookup_tokens": looked_up,
        "found_tokens": found_tokens,
        "hit_percent": percent(found_tokens, looked_up),
        "found": found,
        "missed_tokens": missed.values().sum::<u64>(),
        "missed": missed,
        "loaded_tokens": loaded.values().sum::<u64>(),
        "loaded": loaded,
        "saved_ms": (timed > 0).then(|| compute_ms as i64 - load_ms as i64),
        "timing_advice": (timed == 0 && !loaded.is_empty()).then(|| timing_advice(traffic, namespaces)),
        "avoided_compute_ms": compute_ms,
        "load_ms": load_ms,
        "timed_tokens": timed,
        "late_lookups": count("late_lookups"),
        "unvouched_tokens": count("unvouched_tokens"),
        "hole_tokens": by_name(holes.into_iter()),
        "models": show::list(traffic, |m| fields!(m =>
            tenant, model, lookups, lookup_tokens,
            hit_percent: percent(m.found.iter().map(|found| found.tokens).sum(), m.lookup_tokens),
            // 0: no engine has reported how long it computes a token.
            saved_ms: (m.saved_us > 0).then_some(m.saved_us / 1000),
        )),
        "top_sessions": show::list(top_labels, |l| fields!(l => tenant, session: l.label, tokens, bytes)),
    })
}

/// Says how the server can learn the time per token from the connectors whose models had hits.
fn timing_advice(traffic: &[proto::ModelTraffic], namespaces: &[proto::NamespaceInfo]) -> String {
    let advice = |namespace: &proto::NamespaceInfo| {
        let layout = namespace.layout.as_ref()?;
        traffic.iter().find(|m| m.tenant == namespace.tenant && m.model == layout.model && !m.found.is_empty())?;
        let of_connector = TIMING_ADVICE.iter().find(|(start, _)| layout.memory_layout.starts_with(start));
        Some(of_connector.map_or(SDK_TIMING_ADVICE, |(_, advice)| advice))
    };
    let all = Vec::from_iter(namespaces.iter().filter_map(advice).collect::<BTreeSet<_>>());
    let how = if all.is_empty() { SDK_TIMING_ADVICE.to_owned() } else { all.join("; ") };
    format!("to see the time of later loads, {how}")
}

/// Returns the sum for each name, without zeros.
fn by_name(tokens: impl Iterator<Item = (Option<&'static str>, u64)>) -> BTreeMap<&'static str, u64> {
    let mut sums = BTreeMap::new();
    for (name, tokens) in tokens.filter(|(_, tokens)| *tokens > 0) {
        *sums.entry(name.unwrap_or("other")).or_default() += tokens;
    }
    sums
}

/// Returns what to do if the cache did not help yet. `None`: it does.
pub fn next_step(benefit: &Value, namespaces: &[proto::NamespaceInfo], endpoint: &str) -> Option<String> {
    let of_engines = || namespaces.iter().filter(|n| !n.name.starts_with("system/"));
    let block = of_engines().filter_map(|n| Some(n.layout.as_ref()?.tokens_per_block)).max();
    match (block, benefit["lookups"].as_u64(), benefit["found_tokens"].as_u64()) {
        (None, ..) => Some(format!(
            "no engine has used this server yet: start one with the endpoint {endpoint} (docs/engines/ has the commands)"
        )),
        (Some(tokens), Some(0), _) => Some(format!(
            "send the engine a prompt of more than {tokens} tokens. It looks up prompts that its own memory does not have"
        )),
        (_, _, Some(0)) => Some(
            "no prompt was found so far. Repeat one after the engine has restarted with the same model and settings. A change \
             of those opens another namespace, as `kvkeep namespace list` shows"
                .to_owned(),
        ),
        _ => None,
    }
}

fn text(status: &Value) -> String {
    let (benefit, mut lines) = (&status["benefit"], Vec::new());
    let count = |name: &str| benefit[name].as_u64().unwrap_or_default();
    let tokens = |name: &str| format!("{} tokens", HumanCount(count(name)));
    let lookups = |n: u64| counted(HumanCount(n), "lookup", "lookups");
    let mut line = |name: &str, value: String| lines.push(vec![name.to_owned(), value]);
    if count("lookups") == 0 && count("loaded_tokens") == 0 {
        line("looked up", "nothing since the server started".to_owned());
    } else {
        line("looked up", format!("{} in {}", tokens("lookup_tokens"), lookups(count("lookups"))));
        let percent = benefit["hit_percent"].as_f64().unwrap_or_default();
        line("found", format!("{} ({percent} %){}", tokens("found_tokens"), parts(&benefit["found"], "in ")));
        line("missed", format!("{}{}", tokens("missed_tokens"), parts(&benefit["missed"], "")));
        // Without tiers: a lookup starts to move what it finds into DRAM, so they would seem to contradict those above.
        line("loaded", tokens("loaded_tokens"));
        line("time saved", time_saved(benefit));
        line(
            "too late",
            match count("late_lookups") {
                0 => "no lookup, as far as the engines reported".to_owned(),
                late => format!("{}, after which the engines computed the prompt", lookups(late)),
            },
        );
    }
    if count("unvouched_tokens") > 0 {
        let why = "they depend on another connector, whose load failed or which is not in trusted_connectors";
        line("not saved", format!("{}: {why}", tokens("unvouched_tokens")));
    }
    for (cause, why) in HOLE_CAUSES {
        if let Some(lost) = benefit["hole_tokens"][cause].as_u64() {
            line("hole", format!("{} tokens: {why}, and they could not be saved later", HumanCount(lost)));
        }
    }
    if let Some(next) = benefit["timing_advice"].as_str().or(status["next_step"].as_str()) {
        line("next step", printable(next));
    }
    let mut text = rows(lines);
    if let Some(models) = benefit["models"].as_array().filter(|models| models.len() > 1) {
        let columns = ["tenant", "model", "lookup_tokens", "hit_percent", "saved_ms"];
        text += &format!("\n{}", table(&columns, models));
    }
    if let Some(sessions) = benefit["top_sessions"].as_array().filter(|sessions| !sessions.is_empty()) {
        text += &format!("\n{}", table(&["session", "tokens", "bytes"], sessions));
    }

    let mut lines = vec![vec!["server".to_owned(), server_line(status)]];
    if let Some(summary) = status["blocks_over_tcp"]["summary"].as_str() {
        lines.push(vec!["TCP".to_owned(), format!("blocks travel {summary}")]);
    }
    lines.extend(status.get("transports").into_iter().flat_map(transports::lines));
    lines.extend(status.get("gpu_copies").into_iter().flat_map(gpu_copies::lines));
    let warnings = status["warnings"].as_array().into_iter().flatten();
    lines.extend(warnings.map(|warning| vec!["warning".to_owned(), cell("warning", warning)]));
    text += &format!("\n{}", rows(lines));
    let columns = ["tier", "state", "used_bytes", "free_bytes", "capacity_bytes", "parts"];
    text += &format!("\n{}\n", table(&columns, status["tiers"].as_array().map_or(&[], Vec::as_slice)));

    if let Some(plan) = status.get("plan") {
        text += &format!("{}\n", plan_text(plan));
    }

    let above = [
        "plan",
        "benefit",
        "next_step",
        "state",
        "ready",
        "warnings",
        "tiers",
        "transports",
        "gpu_copies",
        "blocks_over_tcp",
        "uptime_ms",
    ];
    let details = status.as_object().into_iter().flatten().filter(|(name, _)| !above.contains(&name.as_str()));
    text + &crate::output::text(&details.map(|(name, value)| (name.clone(), value.clone())).collect())
}

/// Shows the predictions of the capacity plan beside the measured values.
fn plan_text(plan: &Value) -> String {
    let measured = format!("LAST {}", cell("window_ms", &plan["window_ms"]));
    let mut lines = vec![vec!["PLAN".to_owned(), "PREDICTED".to_owned(), measured]];
    for quantity in plan["quantities"].as_array().into_iter().flatten() {
        let name = quantity["name"].as_str().unwrap_or_default();
        let value = |of: &str| match quantity[of].as_f64().unwrap_or_default() {
            share if name.ends_with("percent") => format!("{share:.1} %"),
            bytes if name.contains("bytes") => BinaryBytes(bytes as u64).to_string(),
            count => HumanCount(count as u64).to_string(),
        };
        let label = name.replace("_percent", "").replace("_bytes", "").replace('_', " ");
        let remark = if quantity["differs"] == true { " (differs)" } else { "" };
        lines.push(vec![label, value("predicted"), value("measured") + remark]);
    }
    rows(lines)
}

/// Lists the parts of a number of tokens, such as `: 900 in dram, 100 in nvme`.
fn parts(tokens: &Value, word: &str) -> String {
    let mut parts: Vec<_> = tokens.as_object().into_iter().flatten().map(|(name, n)| (n.as_u64(), name)).collect();
    parts.sort_by(|a, b| b.cmp(a));
    let part = |(n, name): &(Option<u64>, &String)| {
        format!("{} {word}{}", HumanCount(n.unwrap_or_default()), name.replace('_', " "))
    };
    let parts: Vec<_> = parts.iter().map(part).collect();
    if parts.is_empty() { String::new() } else { format!(": {}", parts.join(", ")) }
}

fn server_line(status: &Value) -> String {
    let uptime = cell("uptime_ms", &status["uptime_ms"]);
    let warnings = if status["warnings"].as_array().is_some_and(|all| !all.is_empty()) { "" } else { ", no warnings" };
    format!("{} for {uptime}{warnings}", activity(&status["state"]))
}

/// Formats the state of a server so that its uptime can follow.
pub fn activity(state: &Value) -> String {
    if state == "removed" { "removed, running".to_owned() } else { cell("state", state) }
}

/// Says how much sooner first tokens came, and from which numbers this is computed.
pub fn time_saved(benefit: &Value) -> String {
    let number = |name: &str| benefit[name].as_u64().unwrap_or_default();
    let Some(saved) = benefit["saved_ms"].as_i64() else {
        return match number("loaded_tokens") {
            0 => "none".to_owned(),
            tokens => format!("that of computing {} tokens; the time per token is not known yet", HumanCount(tokens)),
        };
    };
    let (timed, all) = (number("timed_tokens"), number("loaded_tokens"));
    let some = if timed < all { format!("for {} of these tokens, ", HumanCount(timed)) } else { String::new() };
    let why = format!(
        "{some}computing takes {} (as the engines reported), loading took {}",
        millis(number("avoided_compute_ms")),
        millis(number("load_ms"))
    );
    match saved {
        ..0 => format!("none, {} lost: {why}", millis(saved.unsigned_abs())),
        _ => format!("{} of waiting for first tokens: {why}", millis(saved.unsigned_abs())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(counters: &[(&str, u64)], traffic: &[proto::ModelTraffic], labels: &[proto::LabelLoads]) -> Value {
        let counters = counters.iter().map(|(name, count)| (format!("kvkeep_{name}_total"), *count)).collect();
        let benefit = benefit(&counters, traffic, labels, &[]);
        let next = next_step(&benefit, &[], "unix:/srv/kvkeepd.sock");
        let tier = json!({ "tier": "nvme", "state": "full", "used_bytes": 3_u64 << 30, "free_bytes": 0 });
        json!({
            "benefit": benefit, "next_step": next, "state": "serving", "uptime_ms": 61_000, "warnings": [], "tiers": [tier],
        })
    }

    /// Lookups of a model that have found tokens in DRAM and on NVMe, and missed evicted and new ones.
    fn traffic(model: &str, [dram, nvme, evicted, new]: [u64; 4]) -> proto::ModelTraffic {
        let found = [(proto::Tier::Dram, dram), (proto::Tier::Nvme, nvme)];
        let missed = [(proto::MissReason::Evicted, evicted), (proto::MissReason::NeverStored, new)];
        proto::ModelTraffic {
            tenant: "default".into(),
            model: model.into(),
            lookup_tokens: dram + nvme + evicted + new,
            found: found.map(|(tier, tokens)| proto::TierTokens { tier: tier.into(), tokens }).to_vec(),
            missed: missed.map(|(reason, tokens)| proto::MissedTokens { reason: reason.into(), tokens }).to_vec(),
            saved_us: 1_000_000,
            lookups: 3,
        }
    }

    #[test]
    fn the_first_lines_say_how_much_the_cache_helps() {
        let label = proto::LabelLoads { tenant: "default".into(), label: "chat 7".into(), tokens: 900, bytes: 2048 };
        let counters = [
            ("loaded_dram_tokens", 1000),
            ("loaded_nvme_tokens", 150),
            ("loaded_archive_tokens", 50),
            ("timed_tokens", 1200),
            ("avoided_compute_us", 2_400_000),
            ("load_us", 100_000),
        ];
        let one = text(&status(&counters, &[traffic("llama", [1300, 200, 100, 400])], &[label]));
        let expected = "\
looked up   2,000 tokens in 3 lookups
found       1,500 tokens (75 %): 1,300 in dram, 200 in nvme
missed      500 tokens: 400 never stored, 100 evicted
loaded      1,200 tokens
time saved  2s 300ms of waiting for first tokens: computing takes 2s 400ms (as the engines reported), loading took 100ms
too late    no lookup, as far as the engines reported
";
        assert!(one.starts_with(expected), "{one}");
        assert!(one.contains("SESSION  TOKENS     BYTES\nchat 7      900  2.00 KiB\n"), "{one}");
        assert!(one.contains("serving for 1m 1s, no warnings") && !one.contains("MODEL"), "{one}");
        let models = [traffic("llama", [16, 0, 0, 0]), traffic("qwen", [0, 0, 0, 48])];
        let two = text(&status(&counters, &models, &[]));
        assert!(
            two.starts_with("looked up   64 tokens in 6 lookups\nfound       16 tokens (25 %): 16 in dram\n"),
            "{two}"
        );
        assert!(two.contains("qwen "), "{two}");
    }

    #[test]
    fn tokens_that_engines_cannot_vouch_for_are_shown_only_if_there_are_any() {
        let some = text(&status(&[("unvouched_tokens", 1280)], &[], &[]));
        assert!(some.contains("not saved  1,280 tokens: they depend on another connector"), "{some}");
        assert!(!text(&status(&[], &[], &[])).contains("not saved"));
    }

    #[test]
    fn each_hole_is_shown_with_its_cause() {
        let some = text(&status(&[("hole_outage_tokens", 1280), ("hole_hashing_tokens", 64)], &[], &[]));
        assert!(some.contains("1,280 tokens: an engine offered them while the server was unreachable"), "{some}");
        assert!(some.contains("64 tokens: an engine offered them while its weights were being hashed"), "{some}");
        assert!(!some.contains("refused"), "{some}");
    }

    #[test]
    fn the_advice_is_for_the_connectors_that_had_hits() {
        let namespace = |model: &str, memory_layout: &str| proto::NamespaceInfo {
            tenant: "default".into(),
            layout: Some(proto::KvLayout {
                model: model.into(),
                memory_layout: memory_layout.into(),
                ..Default::default()
            }),
            ..Default::default()
        };
        for (memory_layout, end) in [
            ("vllm-offload-NHD", "the tier's type"),
            ("vllm-cpu-BLHNC", "kv_connector_extra_config"),
            ("sglang-kv-MHATokenToKVPoolHost", "options for kvkeep"),
            ("lmcache-0-1f", "adapter_params"),
            ("transformers-LKHTD", "PrefixStore"),
            ("own", "in your calls"),
        ] {
            let namespaces = [namespace("llama", memory_layout), namespace("unused", "lmcache-0-2e")];
            let advice = timing_advice(&[traffic("llama", [16, 0, 0, 0])], &namespaces);
            assert!(advice.ends_with(end) && !advice.contains(';'), "{advice}");
        }
    }

    #[test]
    fn a_server_without_lookups_says_what_to_do_next() {
        let namespace = |name: &str| proto::NamespaceInfo {
            name: name.into(),
            layout: Some(proto::KvLayout { tokens_per_block: 16, ..Default::default() }),
            ..Default::default()
        };
        let next = |traffic: &[proto::ModelTraffic], namespaces: &[&str]| {
            let namespaces: Vec<_> = namespaces.iter().map(|name| namespace(name)).collect();
            next_step(&status(&[], traffic, &[])["benefit"], &namespaces, "unix:/srv/kvkeepd.sock")
        };
        assert!(next(&[], &["system/sessions"]).is_some_and(|next| next.contains("unix:/srv/kvkeepd.sock")));
        assert!(next(&[], &["llama"]).is_some_and(|next| next.contains("more than 16 tokens")));
        assert!(
            next(&[traffic("llama", [0, 0, 0, 16])], &["llama"])
                .is_some_and(|next| next.contains("same model and settings"))
        );
        assert_eq!(next(&[traffic("llama", [16, 0, 0, 0])], &["llama"]), None);
    }
}
