//! `kvkeep-gateway` sits between OpenAI clients and one engine endpoint. It stores conversations in KVKeep, and keeps no state that a
//! restart or a second gateway would miss.
//!
//! Read the modules in this order:
//!
//! 1. `http`: connections, routes, and the admission of a request.
//! 2. `api`: Responses, Conversations, and the routes that pass through.
//! 3. `store`: conversations as logs in durable sessions.
//! 4. `cache`: what the gateway does for the engine's KV cache. `llama` does it for llama-server, and both use `preload`.
//! 5. `engine`, `tenants`: the clients of the engine and of KVKeep.
//! 6. `item`, `turn`, `ids`, `memory`, `error`, `args`: shared types.

mod api;
mod args;
mod cache;
mod engine;
mod error;
mod http;
mod ids;
mod item;
mod llama;
mod memory;
mod preload;
mod store;
mod tenants;
mod turn;

use std::process::ExitCode;
use std::sync::Arc;

use clap::{CommandFactory as _, Parser as _};
use kvkeep_input::printable;
use tokio::signal::unix::{SignalKind, signal};

use crate::api::Gateway;
use crate::args::Args;
use crate::cache::Cache;
use crate::engine::Engine;
use crate::tenants::Tenants;

fn main() -> ExitCode {
    let args = Args::try_parse().unwrap_or_else(|error| kvkeep_help::exit(&error));
    let result = match &args.help {
        Some(help) => help.run(Args::command()).map_err(Into::into),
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
    let cache = Cache::new(args, &engine, &tenants)?;
    tracing::info!(engine = %engine.address(), kvkeep = %tenants.own().client.config().public_endpoint(), "starting");
    let gateway = Arc::new(Gateway::new(args, engine, cache));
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
