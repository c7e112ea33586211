//! `kvkeep-gateway` sits between OpenAI clients and one engine endpoint. It stores conversations, and keeps no state that a
//! restart or a second gateway would miss.
//!
//! Read the modules in this order:
//!
//! 1. `http`: connections, routes, and the admission of a request.
//! 2. `api`: Responses, Conversations, and the routes that pass through.
//! 3. `store`: the interface for conversations, and their logs in sessions. `database` implements it too, on `sql`.
//! 4. `cache`: what the gateway does for the engine's KV cache. `llama` does it for llama-server, and both use `preload`.
//! 5. `engine`, `tenants`: the clients of the engine and of KVKeep. `documents` reads files, and `commands` serves operators.
//! 6. `item`, `truncation`, `turn`, `ids`, `memory`, `error`, `args`: shared types.

mod api;
mod args;
mod cache;
mod commands;
mod database;
mod documents;
mod engine;
mod error;
mod http;
mod ids;
mod item;
mod llama;
mod memory;
mod preload;
mod sql;
mod store;
mod tenants;
mod truncation;
mod turn;

use std::process::ExitCode;
use std::sync::Arc;

use clap::{CommandFactory as _, Parser as _};
use kvkeep_input::printable;
use tokio::signal::unix::{SignalKind, signal};

use crate::api::Gateway;
use crate::args::{Args, Command};
use crate::cache::Cache;
use crate::database::Database;
use crate::engine::Engine;
use crate::tenants::Tenants;

/// Runs the program with the arguments of this process.
pub fn run() -> ExitCode {
    if std::env::args_os().nth(1).is_some_and(|word| word == documents::READ_PDF) {
        return documents::read_pdf().unwrap_or(ExitCode::FAILURE);
    }
    let _ = tokio_rustls::rustls::crypto::ring::default_provider().install_default();
    let args = Args::try_parse().unwrap_or_else(|error| kvkeep_help::exit(&error));
    let result = match &args.command {
        Some(Command::Migrate(migrate)) => commands::migrate(&args.database, migrate),
        Some(Command::User(user)) => commands::user(&args.database, user),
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
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    let tenants = Tenants::open(args)?;
    let listener = http::bind(args).await?;
    let engine = Engine::new(args)?;
    let database = Database::open(&args.database, true).await?;
    let cache = Arc::new(Cache::new(args, &engine, &tenants)?);
    if let Some(database) = &database {
        database::worker::start(database, &args.cluster, &tenants, &cache).await?;
    }
    tracing::info!(engine = %engine.address(), kvkeep = %tenants.own().client.config().public_endpoint(), "starting");
    let gateway = Arc::new(Gateway::new(args, engine, cache, database));
    println!("kvkeep-gateway is ready at http://{}/v1", listener.local_addr()?);

    let stop = async {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    };
    http::serve(listener, http::router(&gateway, tenants, &args.limits), args.limits.max_connections, stop).await;
    gateway.cache.close().await;
    Ok(())
}
