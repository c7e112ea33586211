//! The part of `status` that shows whether GPUs copy directly from and to the server's memory.

use kvkeep_client::proto;
use serde_json::{Value, json};

use crate::output::{cell, fields};
use crate::show;
use crate::units::{counted, percent};

/// Returns the field `gpu_copies` of `status`. `None`: no GPU has used the server.
pub fn to_json(status: &proto::StatusReply) -> Option<Value> {
    let counters = &status.stats.as_ref()?.counters;
    let bytes = |path: &str| counters.get(&format!("kvkeep_gpu_{path}_bytes_total")).copied().unwrap_or_default();
    let direct = bytes("direct");
    let staged = bytes("staged");
    let copied = direct.saturating_add(staged);
    (copied > 0 || !status.gpus.is_empty()).then(|| {
        json!({
            "direct_bytes": direct,
            "staged_bytes": staged,
            "direct_percent": percent(direct, copied),
            "gpus": show::list(&status.gpus, |each| fields!(each => gpu, tenant, pinned_bytes, unpinned_bytes)),
        })
    })
}

/// Formats that field as lines with a name and a value. GPUs with equal figures share a line.
pub fn lines(copies: &Value) -> Vec<Vec<String>> {
    let bytes = |of: &Value, name: &str| cell(name, &of[name]);
    let paths = match copies["direct_percent"].as_f64() {
        Some(share) => {
            let direct = bytes(copies, "direct_bytes");
            let staged = bytes(copies, "staged_bytes");
            format!("{direct} direct ({share} %), {staged} staged")
        }
        None => "none since the server started".to_owned(),
    };
    let pinned = |gpu: &Value| match gpu["unpinned_bytes"].as_u64() {
        Some(0) => format!("all {} of tenant {}", bytes(gpu, "pinned_bytes"), cell("tenant", &gpu["tenant"])),
        _ => format!(
            "{} of tenant {}, but not another {}",
            bytes(gpu, "pinned_bytes"),
            cell("tenant", &gpu["tenant"]),
            bytes(gpu, "unpinned_bytes")
        ),
    };
    let mut states = Vec::from_iter(copies["gpus"].as_array().into_iter().flatten().map(pinned));
    states.sort();
    let line = |name: &str, value: String| vec![name.to_owned(), value];
    let mut lines = vec![line("GPU copies", paths)];
    for equal in states.chunk_by(|a, b| a == b) {
        lines.push(line("page-locked", format!("for {}: {}", counted(equal.len(), "GPU", "GPUs"), equal[0])));
    }
    if states.is_empty() {
        lines.push(line("page-locked", "nothing; docs/reference/gpu.md lists the possible reasons".to_owned()));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_direct_share_is_shown_and_equal_gpus_share_a_line() {
        let mut status = proto::StatusReply { stats: Some(proto::StatsReply::default()), ..Default::default() };
        assert_eq!(to_json(&status), None);
        let counters =
            [("kvkeep_gpu_direct_bytes_total".into(), 3 << 30), ("kvkeep_gpu_staged_bytes_total".into(), 1 << 30)];
        status.stats = Some(proto::StatsReply { counters: counters.into(), ..Default::default() });
        let gpu = |gib: u64| proto::GpuPinning {
            tenant: "acme".into(),
            pinned_bytes: gib << 30,
            unpinned_bytes: (4 - gib) << 30,
            ..Default::default()
        };
        status.gpus = vec![gpu(4), gpu(1), gpu(4)];
        let expected = [
            ["GPU copies", "3.00 GiB direct (75 %), 1.00 GiB staged"],
            ["page-locked", "for 1 GPU: 1.00 GiB of tenant acme, but not another 3.00 GiB"],
            ["page-locked", "for 2 GPUs: all 4.00 GiB of tenant acme"],
        ];
        assert_eq!(lines(&to_json(&status).unwrap()), expected);
    }
}
