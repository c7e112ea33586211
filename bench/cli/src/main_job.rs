//! `main`: the workload of `make run`. A node serves conversations, is killed half-way with SIGKILL, starts again, and serves
//! the rest. At the end, everything that was acknowledged as durable is read and compared. A quarter of the conversations are
//! durable sessions. They are restored and compared after the kill, while the workload continues, and again at the end.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::ensure;
use clap::Args;
use kvkeep_client::ClientConfig;
use kvkeep_core::size::ByteSize;

use crate::compare::write_json;
use crate::measure::share;
use crate::node::{Node, NodeArgs};
use crate::replay::engine::Replay;
use crate::replay::options::ReplayArgs;
use crate::replay::report::{ReplayReport, row};
use crate::replay::sessions::SessionCheck;
use crate::replay::{open, run};

/// Maximum number of requests of a trace without `--limit`: a minute or two on a small machine.
const TRACE_LIMIT: usize = 2_000;
/// Time between two checks of the progress.
const LOOK_PERIOD: Duration = Duration::from_millis(10);

/// Flags of `kvkeep-bench main`.
#[derive(Args, Debug)]
#[command(mut_arg("durable_share", |a| a.default_value("0.25")), mut_arg("sessions", |a| a.default_value("1200")), mut_arg("session_share", |a| a.default_value("0.25")))]
pub struct MainCommand {
    #[command(flatten)]
    replay: ReplayArgs,
    #[command(flatten)]
    node: NodeArgs,
    /// Memory for blocks. It is small, so that NVMe is used
    #[arg(long, default_value = "256MiB")]
    dram_bytes: ByteSize,
    /// Disk space for blocks
    #[arg(long, default_value = "6GiB")]
    nvme_bytes: ByteSize,
    /// Write the report to this file as JSON. `-` is standard output
    #[arg(long)]
    json: Option<PathBuf>,
}

/// The kill and the restart.
struct Killed {
    after_requests: u64,
    /// CPU time of the killed process, in seconds.
    cpu_seconds: f64,
    /// The process that was started after it.
    node: Node,
    /// The sessions that were acknowledged before the kill, checked after it.
    sessions: SessionCheck,
}

/// Runs `kvkeep-bench main`. Returns whether all bytes were correct and nothing durable was lost.
pub async fn command(mut command: MainCommand) -> anyhow::Result<bool> {
    let args = &mut command.replay;
    if args.traces.is_named() {
        args.traces.limit = args.traces.limit.or(Some(TRACE_LIMIT));
    }
    let workload = args.workload().await?;
    let total = workload.total;
    ensure!(total >= 2, "the workload must have at least 2 requests, and it has {total}");
    let options = args.options(workload.source.tokens_per_part)?;

    let (dram, nvme) = (command.dram_bytes, command.nvme_bytes);
    let settings = format!("[dram]\nbytes = \"{dram}\"\n\n[nvme]\nbytes = \"{nvme}\"\n");
    let node = command.node.start("", &settings).await?;
    let first_start_s = node.start_took.as_secs_f64();
    eprintln!(
        "node {} is up after {first_start_s:.2} s: DRAM {dram}, NVMe {nvme}, data in {}",
        node.listen,
        node.program.folder.display()
    );
    eprintln!(
        "replaying {} ({total} requests, parts of {}, {} engines). The node is killed half-way",
        workload.source.name, options.args.part_bytes, options.args.engines
    );
    let config = ClientConfig {
        connections: 2,
        block_connections: 64,
        deadline: Duration::from_secs(20),
        liveness_timeout: Duration::from_secs(2),
        ..node.client_config()
    };
    let replay = open(options, config).await?;
    let replaying = run(&replay, workload);
    // If one of them fails, both end.
    let (mut report, killed) = tokio::try_join!(replaying, kill_half_way(node, &replay, total))?;
    // The check after the kill can end after the replay.
    report.tally = replay.tally().clone();
    let Killed { after_requests, cpu_seconds, node, sessions } = killed;
    let (ready_s, first_hit) = (node.start_took.as_secs_f64(), replay.first_hit.took());
    let (client, server) = (report.client_cpu_s_per_gb, report.tally.cpu_s_per_gb(cpu_seconds + node.cpu_seconds()));
    node.stop().await?;

    let first = first_hit.map_or("none".to_owned(), |took| format!("{:.2} s", took.as_secs_f64()));
    let restored = sessions.restored_bytes as f64 / 1e9;
    let table = report.table()
        + &row("killed with SIGKILL", format!("after {after_requests} of {total} requests"))
        + &row("start to ready, to first hit", format!("{ready_s:.2} s, {first}"))
        + &row("  durable sessions, complete after it", format!("{}, {}", sessions.sessions, sessions.whole))
        + &row("    bytes compared, wrong", format!("{}, {}", sessions.bytes_compared, sessions.bytes_wrong))
        + &row(
            "    restored during the workload",
            format!("{restored:.2} GB at {:.2} GB/s", sessions.restore_gb_per_s),
        )
        + &row("CPU s/GB (server, client)", format!("{:.2} ({server:.2}, {client:.2})", server + client));
    eprintln!("{table}");
    let is_right = report.is_right() && sessions.is_right();
    let summary = summary(&report, &sessions, ready_s, is_right);
    let report = serde_json::json!({
        "schema": "kvkeep.bench.main",
        "version": 1,
        "replay": report,
        "kill": {
            "after_requests": after_requests,
            "of_requests": total,
            // Counted from the start of the new process.
            "restart_to_ready_s": ready_s,
            "restart_to_first_hit_s": first_hit.map(|took| took.as_secs_f64()),
            "sessions": sessions,
        },
        "cpu_s_per_gb": { "server": server, "client": client, "total": server + client },
        "dram_bytes": dram.0,
        "nvme_bytes": nvme.0,
        "first_start_s": first_start_s,
    });
    write_json(&report, command.json.as_deref())?;
    eprint!("{summary}");
    Ok(is_right)
}

/// Says what happened in words that need no knowledge of KVKeep.
fn summary(report: &ReplayReport, after_kill: &SessionCheck, ready_s: f64, is_right: bool) -> String {
    let tally = &report.tally;
    let hit_percent = 100.0 * share(tally.hit_tokens, tally.input_tokens);
    let compared_gb = tally.bytes_verified as f64 / 1e9;
    let at_end = report.sessions.unwrap_or_default();
    let sessions_lost = (at_end.sessions - at_end.whole).max(after_kill.sessions - after_kill.whole);
    let verdict = if is_right {
        "PASSED: every byte was right, and nothing that was stored as durable was lost."
    } else {
        "FAILED: KVKeep returned wrong bytes or lost durable data."
    };
    format!(
        "KVKeep served {} requests, and had the KV cache of {hit_percent:.0} % of their prompt tokens.\n\
         The server was killed half-way, and was ready again after {ready_s:.1} s.\n\
         {compared_gb:.1} GB were read back and compared, and {} bytes were wrong.\n\
         Of the durable data, {} of {} blocks and {sessions_lost} of {} sessions were lost.\n\
         {verdict}\n",
        tally.requests,
        tally.bytes_wrong,
        report.durable.blocks_lost,
        report.durable.blocks_acknowledged,
        at_end.sessions
    )
}

/// Waits for the middle of the workload, kills the node and starts it again at the same address.
async fn kill_half_way(node: Node, replay: &Replay, total: u64) -> anyhow::Result<Killed> {
    while replay.tally().requests < total / 2 {
        tokio::time::sleep(LOOK_PERIOD).await;
    }
    let after_requests = replay.tally().requests;
    // The kill can interrupt everything that is acknowledged after this line.
    let promises = replay.sessions.promises();
    let (cpu_seconds, program, listen) = (node.cpu_seconds(), node.program.clone(), node.listen.clone());
    node.kill().await?;
    eprintln!("sending SIGKILL after {after_requests} of {total} requests");
    replay.first_hit.arm();
    let began = Instant::now();
    let node = program.start(&listen).await?;
    eprintln!("the node is ready again after {:.2} s", began.elapsed().as_secs_f64());
    let sessions = replay.check_sessions(&promises, false).await?;
    eprintln!(
        "acknowledged before the kill: {} of {} durable sessions restored completely, {} bytes compared, {} wrong, token ids equal in {}",
        sessions.whole, sessions.sessions, sessions.bytes_compared, sessions.bytes_wrong, sessions.token_ids_equal
    );
    Ok(Killed { after_requests, cpu_seconds, node, sessions })
}
