//! `kvkeep-gateway` sits between OpenAI clients and one engine endpoint. It stores conversations, and keeps no state that a
//! restart or a second gateway would miss.
//!
//! Read the modules in this order:
//!
//! 1. `http`: connections, routes, and the admission of a request, by the rules in `route`, `origins` and `headers`.
//! 2. `api`: Responses, Conversations, and the routes that pass through.
//! 3. `store`: the interface for conversations, and their logs in sessions. `database` implements it too, on `sql`.
//! 4. `cache`: what the gateway does for the engine's KV cache. `llama` does it for llama-server, and both use `preload`.
//! 5. `engine`, `tenants`: the clients of the engine and of KVKeep. `documents` reads files, and `commands` serves operators.
//! 6. `item`, `truncation`, `turn`, `ids`, `memory`, `report`, `meters`, `warnings`, `error`, `args`: shared types.

mod api;
mod args;
mod cache;
mod commands;
mod database;
mod documents;
mod engine;
mod error;
#[cfg(test)]
mod fuzzing;
mod headers;
mod http;
mod ids;
mod item;
mod llama;
mod memory;
mod meters;
mod origins;
mod preload;
mod report;
mod route;
#[cfg(test)]
#[path = "../../tests/server/src/seeds.rs"]
mod seeds;
mod sql;
mod store;
mod system_authorities;
mod tenants;
mod truncation;
mod turn;
mod warnings;

use std::process::ExitCode;
use std::sync::Arc;
use std::time::Instant;

use clap::{CommandFactory as _, Parser as _};
use kvkeep_input::printable;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use crate::api::Gateway;
use crate::args::{Args, Command};
use crate::cache::Cache;
use crate::database::Database;
use crate::engine::Engine;
use crate::http::{Admission, Monitor, Port};
use crate::sql::Intent;
use crate::tenants::Tenants;

/// The allocator of glibc keeps what a request has freed in the heap of its thread, beyond any limit of the gateway.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// jemalloc's options, with which freed pages return to the system at once.
// SAFETY: jemalloc declares this symbol weakly, as a pointer to a string that ends with a zero.
#[unsafe(export_name = "malloc_conf")]
static OPTIONS: &u8 = &c"narenas:4,dirty_decay_ms:0".to_bytes_with_nul()[0];

fn main() -> ExitCode {
    if std::env::args_os().nth(1).is_some_and(|word| word == documents::READ_PDF) {
        return documents::read_pdf().unwrap_or(ExitCode::FAILURE);
    }
    kvkeep_tls::install_provider();
    let args = Args::try_parse().unwrap_or_else(|error| kvkeep_help::exit(&error));
    let result = match &args.command {
        Some(Command::Migrate(migrate)) => commands::migrate(&args.database, migrate),
        Some(Command::User(user)) => commands::user(&args.database, user),
        Some(Command::Ready { address }) => commands::ready(address),
        Some(Command::Help(help)) => help.run(Args::command()).map_err(Into::into),
        None => serve(&args),
    };
    result.map_or_else(
        |error| {
            eprintln!("kvkeep-gateway: {}", printable(&format!("{error:#}")));
            ExitCode::FAILURE
        },
        |()| ExitCode::SUCCESS,
    )
}

#[tokio::main]
async fn serve(args: &Args) -> anyhow::Result<()> {
    kvkeep_help::log_to_stderr("kvkeep-gateway");
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let tenants = Tenants::open(args)?;
    let monitors = match &args.metrics_listen {
        Some(listen) => Some((Port::for_monitors(listen).await?, meters::install(&args.limits)?)),
        None => None,
    };
    let port = Port::for_clients(args, tenants.check_keys()).await?;
    let engine = Engine::new(args)?;
    let database = Database::open(&args.database, Intent::Serve, args.limits.max_buffered_bytes).await?;
    let cache = Arc::new(Cache::new(args, &engine, &tenants));
    if let Some(database) = &database {
        database::worker::start(database, &args.cluster, &tenants, &cache).await?;
    }
    tracing::info!(engine = %engine.address(), kvkeep = %tenants.own().client.config().public_endpoint(), "starting");
    let monitor = Monitor::new(engine.clone(), database.clone(), tenants.own().client.clone());
    let gateway = Arc::new(Gateway::new(args, engine, cache, database));
    let admission = Admission::new(tenants, args);
    let stopping = CancellationToken::new();
    let timeout = args.limits.shutdown_timeout;
    if let Some((port, recorder)) = monitors {
        tracing::info!("metrics are at {}/metrics", port.url()?);
        let router = monitor.probes_and_metrics(recorder, Arc::clone(&admission.memory));
        tokio::spawn(port.serve(router, stopping.clone(), timeout));
    }
    println!("kvkeep-gateway is ready at {}/v1", port.url()?);

    let stop = async {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        stopping.cancel();
        Instant::now()
    };
    let router = http::router(&gateway, admission, &monitor);
    let (stopped_at, ()) = tokio::join!(stop, port.serve(router, stopping.clone(), timeout));
    let time_left = || timeout.saturating_sub(stopped_at.elapsed());
    tokio::join!(gateway.wait_for_websockets(time_left()), gateway.cache.close(time_left));
    Ok(())
}
