//! `replay`: sends a workload to a server and compares all bytes that it returns.
//!
//! [`options`] has the flags. [`dispatch`] distributes the requests, [`engine`] serves them, and [`sessions`] appends to durable
//! sessions. [`ledger`] records what was acknowledged as durable, [`tally`] counts, and [`report`] prints the results.

pub mod dispatch;
pub mod engine;
pub mod ledger;
pub mod options;
pub mod report;
pub mod sessions;
pub mod tally;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use clap::Args;
use kvkeep_client::{Client, ClientConfig};

use crate::compare::write_json;
use crate::measure::{own_cpu_seconds, share};
use crate::progress::Progress;
use crate::trace::Workload;
use dispatch::Dispatcher;
use engine::Replay;
use ledger::{Ledger, SessionLedger};
use options::{ReplayArgs, ReplayOptions, ServerArgs};
use report::ReplayReport;
use tally::FirstHit;

/// Time between two updates of the progress.
const LOOK_PERIOD: Duration = Duration::from_millis(100);

/// Flags of `kvkeep-bench replay`.
#[derive(Args, Debug)]
pub struct ReplayCommand {
    #[command(flatten)]
    server: ServerArgs,
    #[command(flatten)]
    replay: ReplayArgs,
    /// Write the report to this file as JSON. `-` is standard output
    #[arg(long)]
    json: Option<PathBuf>,
}

/// Runs `kvkeep-bench replay`. Returns whether all bytes were correct and nothing durable was lost.
pub async fn command(command: ReplayCommand) -> anyhow::Result<bool> {
    let workload = command.replay.workload().await?;
    let options = command.replay.options(workload.source.tokens_per_part)?;
    let replay = open(options, command.server.client_config()).await?;
    let report = run(&replay, workload).await?;
    eprintln!("{}", report.table());
    write_json(&report, command.json.as_deref())?;
    Ok(report.is_right())
}

/// Connects and registers the namespace.
pub async fn open(options: ReplayOptions, config: ClientConfig) -> anyhow::Result<Arc<Replay>> {
    let endpoint = config.endpoint.clone();
    let client = Client::connect(config).await.with_context(|| format!("no server at {endpoint}"))?;
    let name = options.args.namespace.clone().unwrap_or_default();
    let namespace = client.register_namespace(&name, &options.layout, "generated").await;
    Ok(Arc::new(Replay {
        options,
        namespace: namespace.with_context(|| format!("namespace {name}"))?,
        ledger: Ledger::default(),
        sessions: SessionLedger::default(),
        counts: Default::default(),
        first_hit: FirstHit::default(),
        began: Instant::now(),
    }))
}

/// Replays a workload, and then checks everything that was acknowledged as durable.
pub async fn run(replay: &Arc<Replay>, workload: Workload) -> anyhow::Result<ReplayReport> {
    let (cpu, began) = (own_cpu_seconds(), Instant::now());
    let dispatcher = Dispatcher::new(workload.requests);
    let mut engines = tokio::task::JoinSet::new();
    for _ in 0..replay.options.args.engines {
        let (replay, dispatcher) = (Arc::clone(replay), Arc::clone(&dispatcher));
        engines.spawn(async move { serve_all(&replay, &dispatcher).await.inspect_err(|_| dispatcher.stop()) });
    }
    let serving = async {
        let mut served = Ok(());
        while let Some(ended) = engines.join_next().await {
            served = served.and(ended.context("an engine panicked")?);
        }
        served
    };
    tokio::select! {
        served = serving => served?,
        never = show(replay, workload.total) => match never {},
    }
    let took = began.elapsed();

    let durable = replay.check_promises().await?;
    let promises = replay.sessions.promises();
    let sessions = if promises.is_empty() { None } else { Some(replay.check_sessions(&promises, true).await?) };
    let (settings, tally, cpu) = (replay.options.args.clone(), replay.tally().clone(), own_cpu_seconds() - cpu);
    Ok(ReplayReport::new(settings, tally, workload.source, took, cpu, durable, sessions))
}

async fn serve_all(replay: &Replay, dispatcher: &Arc<Dispatcher>) -> anyhow::Result<()> {
    while let Some(work) = dispatcher.next().await {
        replay.serve(&work.request).await.with_context(|| format!("request {}", work.request.number))?;
    }
    Ok(())
}

/// Updates the progress until it is dropped.
async fn show(replay: &Replay, total: u64) -> std::convert::Infallible {
    let mut progress = Progress::new("requests", Some(total));
    let (mut before, mut bytes_before) = (Instant::now(), 0);
    loop {
        tokio::time::sleep(LOOK_PERIOD).await;
        let requests = replay.tally().requests;
        progress.show(requests, || {
            let (durable, sessions) = (replay.ledger.count(), replay.sessions.count());
            let tally = replay.tally();
            let (hits, bytes) = (share(tally.hit_tokens, tally.input_tokens), tally.bytes_read + tally.bytes_written);
            let rate = (bytes - bytes_before) as f64 / 1e9 / before.elapsed().as_secs_f64();
            (before, bytes_before) = (Instant::now(), bytes);
            let wrong = tally.bytes_wrong;
            format!("hit {:.1} %  {rate:.2} GB/s  wrong {wrong}  durable {durable}  sessions {sessions}", hits * 100.0)
        });
    }
}
