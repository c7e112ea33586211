//! Measures the CPU time of all metrics, counters and logs that one lookup updates, as `api/lookup.rs` does.
//!
//! `cargo run --release -p kvkeep-node --example metric_cost`. The target is less than 1 % of the CPU time of a call, which
//! `kvkeep-bench lookup` measures.

use std::time::{Duration, Instant};

use kvkeep_core::catalogue::NamespaceRecord;
use kvkeep_core::layout::Fingerprint;
use kvkeep_core::{
    Digest, DigestKey, Key, KeyDomain, KvLayout, MissReason, NamespaceId, RequestId, TenantId, Tier, Topology,
    WeightsVersion,
};
use kvkeep_node::telemetry::durations::{RequestDurations, recorder};
use kvkeep_node::telemetry::request_log::{LoggedCall, RequestLog};
use kvkeep_node::telemetry::traffic::{Traffic, split};

const CALLS: u32 = 2_000_000;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    recorder()?.install_recorder()?;
    let (durations, log, traffic) = (RequestDurations::new(), RequestLog::default(), Traffic::default());
    let namespace = namespace();
    let handle = namespace.handle();
    let digests: Vec<Digest> =
        (0..1024_u32).map(|n| DigestKey::from_bytes([9; 16]).digest(KeyDomain(0), handle, &n.to_le_bytes())).collect();
    let miss = Key::new(&[1; 32])?;
    let start = on_cpu()?;
    for n in 0..CALLS {
        let began = Instant::now();
        let request = RequestId::new(&n.to_le_bytes())?;
        if !traffic.is_repeated(&request, &digests[..=n as usize % 1024]) {
            let [dram, nvme] = split(1600, 1 << 20, 1 << 18);
            let missed = [(MissReason::Evicted, 160), (MissReason::NeverStored, 16)];
            traffic.of(&namespace).looked_up([(Tier::Dram, dram), (Tier::Nvme, nvme)].into_iter().collect(), missed);
        }
        log.log(LoggedCall {
            tenant: namespace.tenant,
            request,
            method: "lookup",
            handle,
            keys: 111,
            hits: 100,
            miss: Some((miss.clone(), MissReason::Evicted)),
            unix_ms: 0,
        });
        durations.record("lookup", began.elapsed());
    }
    println!("{:.0} ns for each lookup", (on_cpu()? - start).as_nanos() as f64 / f64::from(CALLS));
    Ok(())
}

fn namespace() -> NamespaceRecord {
    let layout = KvLayout {
        model: "meta-llama/Llama-3.1-8B-Instruct".into(),
        dtype: "bf16".into(),
        memory_layout: "any".into(),
        hash_algorithm: "any".into(),
        hash_seed: String::new(),
        tokens_per_block: 16,
        topology: Topology { canonical: true, tp: 1, pp: 1, cp: 1 },
        groups: Vec::new(),
        prefill_us_per_token: 0,
        prefill_doubles_at_tokens: 0,
        near_row_values: 0,
    };
    NamespaceRecord {
        id: NamespaceId(1),
        tenant: TenantId(0),
        tenant_name: String::new(),
        name: "cost".into(),
        fingerprint: Fingerprint([0; 16]),
        layout,
        weights_version: WeightsVersion(1),
        weights_id: String::new(),
        short_digests: false,
        digests_of_0_1: false,
    }
}

/// CPU time of this thread. Other processes do not affect it.
fn on_cpu() -> Result<Duration, Box<dyn std::error::Error>> {
    let stat = std::fs::read_to_string("/proc/thread-self/schedstat")?;
    Ok(Duration::from_nanos(stat.split_whitespace().next().unwrap_or_default().parse()?))
}
