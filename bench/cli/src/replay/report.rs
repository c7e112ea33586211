//! The report of a replay, as a table and as JSON. The names in the JSON are stable, because scripts use them.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Serialize;

use super::engine::Checked;
use super::options::ReplayArgs;
use super::sessions::SessionCheck;
use super::tally::{TIERS, Tally};
use crate::measure::{Sample, gb_per_s, load_averages, share};
use crate::trace::Source;

/// The report of a replay. Its schema is `kvkeep.bench.replay`.
#[derive(Serialize)]
pub struct ReplayReport {
    schema: &'static str,
    version: u32,
    workload: Source,
    settings: ReplayArgs,
    /// The counters of all engines.
    #[serde(flatten)]
    pub tally: Tally,
    token_hit_ratio: f64,
    /// Hit tokens by the slowest tier of their block, and their share of all input tokens.
    tiers: BTreeMap<&'static str, Sample>,
    /// The check of everything that was acknowledged as durable.
    pub durable: Checked,
    /// `None`: there were no durable sessions.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sessions: Option<SessionCheck>,
    seconds: f64,
    gb_per_s: f64,
    read_gb_per_s: f64,
    write_gb_per_s: f64,
    /// Includes the final check, like the bytes.
    pub client_cpu_s_per_gb: f64,
    /// Latencies of lookups of whole prefixes, of gets and of puts, in microseconds.
    latency_us: BTreeMap<&'static str, Sample>,
    load_average: f64,
}

impl ReplayReport {
    /// Makes the report of a replay that lasted this long. CPU time includes the final check.
    pub fn new(
        settings: ReplayArgs,
        tally: Tally,
        workload: Source,
        took: Duration,
        cpu_seconds: f64,
        durable: Checked,
        sessions: Option<SessionCheck>,
    ) -> Self {
        let tier =
            |tokens| Sample::from([("token_share", share(tokens, tally.input_tokens)), ("tokens", tokens as f64)]);
        let latencies = [("lookup", &tally.lookup_latency), ("get", &tally.get_latency), ("put", &tally.put_latency)];
        Self {
            schema: "kvkeep.bench.replay",
            version: 1,
            workload,
            settings,
            token_hit_ratio: share(tally.hit_tokens, tally.input_tokens),
            tiers: TIERS.iter().zip(tally.tier_tokens).map(|(name, tokens)| (name.word(), tier(tokens))).collect(),
            durable,
            sessions,
            seconds: took.as_secs_f64(),
            gb_per_s: gb_per_s(tally.bytes_read + tally.bytes_written, took),
            read_gb_per_s: gb_per_s(tally.bytes_read, took),
            write_gb_per_s: gb_per_s(tally.bytes_written, took),
            client_cpu_s_per_gb: tally.cpu_s_per_gb(cpu_seconds),
            latency_us: latencies.into_iter().map(|(name, latency)| (name, latency.summary())).collect(),
            load_average: load_averages()[0],
            tally,
        }
    }

    /// Whether all bytes were correct and nothing durable was lost.
    pub fn is_right(&self) -> bool {
        self.tally.bytes_wrong == 0
            && self.durable.blocks_lost == 0
            && self.sessions.is_none_or(|sessions| sessions.is_right())
    }

    /// Returns the report as text.
    pub fn table(&self) -> String {
        let t = &self.tally;
        let gb = |bytes: u64| bytes as f64 / 1e9;
        let mut out = row("workload", format!("{} ({})", self.workload.name, self.workload.format));
        out += &row("requests, input tokens", format!("{}, {:.1} M", t.requests, t.input_tokens as f64 / 1e6));
        out += &row("token hit ratio", format!("{:.1} %", self.token_hit_ratio * 100.0));
        for (tier, t) in &self.tiers {
            out += &row(&format!("  from {tier}"), format!("{:.1} % of input tokens", t["token_share"] * 100.0));
        }
        out += &row("read, written", format!("{:.2} GB, {:.2} GB", gb(t.bytes_read), gb(t.bytes_written)));
        let speeds = format!("{:.2} ({:.2}, {:.2})", self.gb_per_s, self.read_gb_per_s, self.write_gb_per_s);
        out += &row("GB/s (read, written)", format!("{speeds} over {:.1} s", self.seconds));
        for name in ["lookup", "get", "put"] {
            let l = &self.latency_us[name];
            let times = format!("{:.2} ms, {:.2} ms ({} calls)", l["p50"] / 1e3, l["p99"] / 1e3, l["count"]);
            out += &row(&format!("{name} p50, p99"), times);
        }
        out += &row("bytes compared", t.bytes_verified);
        out += &row("bytes wrong", t.bytes_wrong);
        out += &row("durable parts acknowledged", self.durable.blocks_acknowledged);
        out += &row("durable parts lost", self.durable.blocks_lost);
        if let Some(check) = &self.sessions {
            out += &row("durable sessions, restored completely", format!("{}, {}", check.sessions, check.whole));
            out +=
                &row("  appends, blocks, token ids", format!("{}, {}, {}", check.appends, check.blocks, check.tokens));
            out += &row("  bytes compared, wrong", format!("{}, {}", check.bytes_compared, check.bytes_wrong));
            out += &row("  token ids equal", format!("in {} sessions", check.token_ids_equal));
            let restored = format!("{:.2} GB at {:.2} GB/s", gb(check.restored_bytes), check.restore_gb_per_s);
            out += &row("  restored", format!("{restored}, {} of the blocks from NVMe", check.blocks_from_nvme));
        }
        if !t.parts_lost.is_empty() {
            out += &row("found but not loaded", format!("{:?}", t.parts_lost));
        }
        if !t.errors.is_empty() {
            out += &row("failed calls, repeated", format!("{:?}", t.errors));
        }
        out
    }
}

/// Formats one line of the table.
pub fn row(name: &str, value: impl std::fmt::Display) -> String {
    format!("  {name:<34} {value}\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvkeep_core::Tier;

    /// Scripts use these names.
    #[test]
    fn the_names_in_the_json_stay() {
        let mut tally = Tally { input_tokens: 100, ..Tally::default() };
        tally.hit(25, Some(Tier::Nvme));
        let report = |whole| {
            let source = Source { format: "synthetic", name: "seed 1".to_owned(), ..Source::default() };
            let sessions = Some(SessionCheck { sessions: 3, whole, ..SessionCheck::default() });
            let (took, durable) = (Duration::from_secs(1), Checked::default());
            ReplayReport::new(ReplayArgs::default(), tally.clone(), source, took, 0.5, durable, sessions)
        };
        assert!(!report(2).is_right(), "one session that is not whole is wrong");
        let report = report(3);
        assert!(report.is_right());
        assert!(report.table().contains("25.0 %"));
        let json = serde_json::to_value(&report).unwrap();
        assert_eq!(json["schema"], "kvkeep.bench.replay");
        assert_eq!(json["version"], 1);
        assert_eq!(json["token_hit_ratio"], 0.25);
        assert_eq!(json["tiers"]["nvme"]["token_share"], 0.25);
        for pointer in [
            "/settings/part_bytes",
            "/bytes_verified",
            "/bytes_wrong",
            "/tiers/dram/token_share",
            "/tiers/remote/token_share",
            "/latency_us/lookup/p50",
            "/latency_us/lookup/p99",
            "/latency_us/get/p50",
            "/latency_us/get/p99",
            "/latency_us/put/p50",
            "/latency_us/put/p99",
            "/durable/blocks_acknowledged",
            "/durable/blocks_lost",
            "/sessions/sessions",
            "/sessions/whole",
            "/sessions/bytes_compared",
            "/sessions/bytes_wrong",
            "/sessions/token_ids_equal",
            "/sessions/restore_gb_per_s",
        ] {
            assert!(json.pointer(pointer).is_some_and(serde_json::Value::is_number), "{pointer}");
        }
    }
}
