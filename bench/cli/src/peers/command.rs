//! The command `peers`: selects the paths, measures them and compares them.

use std::collections::BTreeSet;
use std::path::PathBuf;

use anyhow::{bail, ensure};
use clap::Args;
use serde::Serialize;

use super::certificate::Certificate;
use super::memory::Memory;
use super::{BATCH, CONNECTIONS, Path, name, ours, programs, references};
use crate::compare::{Case, Report, RoundArgs};
use crate::node::NodeArgs;

/// Flags of `kvkeep-bench peers`.
#[derive(Args, Clone, Debug, Serialize)]
#[command(mut_arg("window_ms", |a| a.default_value("500")))]
pub struct PeersCommand {
    #[command(flatten)]
    rounds: RoundArgs,
    #[command(flatten)]
    node: NodeArgs,
    /// Measure only KVKeep and the references, in at most 3 short rounds. Takes less than 40 s
    #[arg(long)]
    quick: bool,
    /// Kinds of paths to measure, separated by commas [default: all; with --quick: ours,reference]
    #[arg(long, value_delimiter = ',', value_parser = ["ours", "reference", "peer"])]
    only: Vec<String>,
    /// Names of the paths to measure, separated by commas, such as `region_get,mapped_get` [default: all]
    #[arg(long, value_delimiter = ',')]
    paths: Vec<String>,
    /// Python interpreter with client libraries of other stores. Can be repeated: each store uses the first one that has its
    /// library [default: that of $VIRTUAL_ENV, else python3]
    #[arg(long)]
    python: Vec<PathBuf>,
}

/// Runs `kvkeep-bench peers`.
pub async fn command(mut command: PeersCommand) -> anyhow::Result<bool> {
    if command.quick {
        let rounds = &mut command.rounds;
        rounds.rounds = rounds.rounds.min(3);
        rounds.window_ms = rounds.window_ms.min(300);
        // A round takes less than 10 s.
        rounds.max_seconds.get_or_insert(20);
        if command.only.is_empty() {
            command.only = ["ours", "reference"].map(str::to_owned).to_vec();
        }
    }
    command.rounds.check(if command.quick { 1 } else { 9 })?;
    let mut report = Report::new("peers", &command)?;
    let memory = Memory::new();
    let certificate = Certificate::new();
    if let Err(why) = &certificate {
        report.skipped.insert("TLS".to_owned(), format!("{why:#}"));
    }
    let certificate = certificate.as_ref().ok();
    let mut cases = Vec::new();
    for (kind, name) in [("ours", "ours"), ("reference", "references"), ("peer", "peers")] {
        if !command.only.is_empty() && !command.only.iter().any(|only| only == kind) {
            report.skipped.insert(name.to_owned(), "not selected".to_owned());
            continue;
        }
        let paths = match kind {
            "ours" => ours::paths(&command.node, &memory, certificate).await,
            "reference" => references::paths(&memory, certificate).await,
            _ => programs::paths(&programs::pythons(&command.python), &mut report).await,
        };
        match paths {
            Ok(paths) => cases.extend(paths),
            // If the user named a program, it must work.
            Err(why) if command.node.kvkeepd.is_some() => return Err(why),
            Err(why) => drop(report.skipped.insert(name.to_owned(), format!("{why:#}"))),
        }
    }
    let path = |case: &Case<Path>| case.name.split([' ', ',']).next().unwrap_or_default().to_owned();
    if let Some(unknown) = command.paths.iter().find(|name| !cases.iter().any(|case| path(case) == **name)) {
        let names = Vec::from_iter(cases.iter().map(path).collect::<BTreeSet<_>>()).join(", ");
        let skipped: String = report.skipped.iter().map(|(what, why)| format!(". Skipped {what}: {why}")).collect();
        bail!("--paths: there is no path {unknown:?}. The paths are [{names}]{skipped}");
    }
    cases.retain(|case| command.paths.is_empty() || command.paths.contains(&path(case)));
    ensure!(!cases.is_empty(), "there is nothing to measure");
    report.measure(&command.rounds, &mut cases, async |path, window| path.measure(window).await).await;
    compare(&mut report);
    report.finish(command.rounds.json.as_deref())?;
    Ok(true)
}

/// Computes the ratios between paths.
fn compare(report: &mut Report) {
    let speed = "gb_per_s";
    let time = "p50_us";
    report.ratio("region_get x64", "mooncake_shm_agent get x64", speed);
    report.ratio("region_get", "shm_copy get", time);
    report.ratio("region_get", "mooncake_shm_agent get", speed);
    report.ratio("mapped_get x64", "empty_call", time);
    report.ratio("region_put x64", "mooncake_shm_agent put x64", speed);
    report.ratio("region_put", "mooncake_shm_agent put", speed);
    for operation in ["get", "put"] {
        for connections in CONNECTIONS {
            let raw = name(&format!("raw_tcp {operation}"), 1, connections);
            for batch in [1, BATCH] {
                let port = name(&format!("port_{operation}"), batch, connections);
                report.ratio(&port, &raw, speed);
                report.ratio(&port, &name(&format!("mooncake_tcp {operation}"), batch, 1), speed);
                let tls = name(&format!("port_{operation}_tls"), batch, connections);
                report.ratio(&tls, &name(&format!("raw_tls {operation}"), 1, connections), speed);
            }
            // Other stores compared with the references, to judge the ratios above.
            report.ratio(&raw, &format!("mooncake_tcp {operation} x64"), speed);
        }
        report.ratio(&format!("port_{operation}_tls"), &format!("port_{operation}"), speed);
        for peer in ["mooncake_tcp", "redis", "lmcache"] {
            report.ratio(&format!("raw_tcp {operation}"), &format!("{peer} {operation}"), speed);
        }
    }
    report.ratio("shm_copy get", "mooncake_shm_agent get", time);
    report.ratio("shm_copy get", "mooncake_shm_agent get x64", speed);
    report.number_over("memcpy", speed, "over_memcpy", |_| true);
    // Raw TCP with the same operation and number of connections.
    for operation in ["get", "put"] {
        for connections in CONNECTIONS {
            let same = |name: &str| name.contains(operation) && name.ends_with("connections") == (connections > 1);
            report.number_over(&name(&format!("raw_tcp {operation}"), 1, connections), speed, "over_raw_tcp", same);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::measure::Sample;

    #[test]
    fn no_comparison_is_made_twice() {
        let mut report = Report::new("peers", &()).unwrap();
        let mut names = vec!["memcpy".to_owned(), "shm_copy get".to_owned(), "empty_call".to_owned()];
        for operation in ["get", "put"] {
            let ours = ["region", "mapped", "port"].map(|path| format!("{path}_{operation}"));
            let peers = ["raw_tcp", "mooncake_tcp", "mooncake_shm_agent", "redis", "lmcache"];
            for path in ours.into_iter().chain(peers.map(|peer| format!("{peer} {operation}"))) {
                names.extend([(1, 1), (1, 4), (64, 1), (64, 4)].map(|(batch, n)| name(&path, batch, n)));
            }
        }
        names.into_iter().for_each(|name| report.add(name, Sample::from([("gb_per_s", 2.0), ("p50_us", 1.0)])));
        compare(&mut report);
        let mut ratios: Vec<_> = report.ratios.iter().map(|r| (&r.of, &r.over, &r.number)).collect();
        assert!(ratios.len() > 30 && ratios.iter().all(|(of, over, _)| of != over));
        ratios.sort();
        ratios.dedup();
        assert_eq!(ratios.len(), report.ratios.len());
        assert_eq!(report.median("port_get x64, 4 connections", "over_raw_tcp"), Some(1.0));
        assert_eq!(report.median("memcpy", "over_raw_tcp"), None, "memcpy is no get or put");
    }
}
