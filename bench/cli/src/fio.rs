//! fio on the segment files of a node: the speed of the device without a store.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, ensure};
use serde_json::Value;

use crate::measure::Sample;

/// Returns the version of fio. `None`: it is not installed.
pub fn version() -> Option<String> {
    let said = Command::new("fio").arg("--version").output().ok()?;
    said.status.success().then(|| String::from_utf8_lossy(&said.stdout).trim().to_owned())
}

/// Reads the segment files of a node with direct I/O into registered buffers, with `depth` reads at a time. `order` has the
/// options for order and duration. Only full segment files are read, because the file system returns holes without reading the
/// device. With `huge_pages`, glibc requests them for the buffers (since version 2.35).
pub fn read(data: &Path, part_bytes: u64, depth: u64, huge_pages: bool, order: &[&str]) -> anyhow::Result<Sample> {
    let folder = data.join("nvme/segments");
    let files = std::fs::read_dir(&folder).with_context(|| format!("folder {}", folder.display()))?;
    let mut segments = files.map(|file| Ok(file?.path())).collect::<std::io::Result<Vec<_>>>()?;
    segments.sort();
    // The last file is not full.
    segments.pop();
    ensure!(!segments.is_empty(), "the node has filled no segment file");
    let names: Vec<_> = segments.iter().map(|path| path.display().to_string().replace(':', "\\:")).collect();
    let said = Command::new("fio")
        .envs(huge_pages.then_some(("GLIBC_TUNABLES", "glibc.malloc.hugetlb=1")))
        .args(["--name=read", "--ioengine=io_uring", "--direct=1", "--fixedbufs", "--registerfiles", "--readonly"])
        .arg("--output-format=json")
        .arg(format!("--filename={}", names.join(":")))
        .arg(format!("--bs={part_bytes}"))
        .arg(format!("--iodepth={depth}"))
        .args(order)
        .output()
        .context("fio did not start")?;
    ensure!(said.status.success(), "fio failed: {}", String::from_utf8_lossy(&said.stderr));
    let report: Value = serde_json::from_slice(&said.stdout).context("fio did not answer in JSON")?;
    let job = &report["jobs"][0];
    let number =
        |value: &Value, name: &str| value[name].as_f64().with_context(|| format!("fio's report has no {name}"));
    let gb_per_s = number(&job["read"], "bw_bytes")? / 1e9;
    let cpu_percent = number(job, "usr_cpu")? + number(job, "sys_cpu")?;
    Ok(Sample::from([("gb_per_s", gb_per_s), ("cpu_s_per_gb", cpu_percent / 100.0 / gb_per_s)]))
}
