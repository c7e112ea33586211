//! The commands for operators. All but `ready` work on the database itself, whether or not gateways are running.

use std::collections::HashSet;
use std::io::{Write as _, stdout};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures_util::{StreamExt as _, stream};
use kvkeep_core::catalogue::DEFAULT_TENANT;
use kvkeep_core::size::ByteSize;
use serde_json::Value;

use crate::args::{DatabaseArgs, MigrateArgs, UserArgs, UserCommand};
use crate::database::export::Export;
use crate::database::users::{self, Erasure};
use crate::database::{Database, Scope, migration};
use crate::memory::Reservation;
use crate::sql::Intent;
use crate::store::{Access, LogListing, Logs, Page};
use crate::tenants::Tenant;

/// Conversations that move at the same time.
const MAX_MOVING: usize = 8;
const PAGE: usize = 1000;
const MAX_ERASURES_FILE: ByteSize = ByteSize(1 << 30);
const READY_WITHIN: Duration = Duration::from_secs(10);

#[tokio::main(flavor = "current_thread")]
pub async fn ready(address: &str) -> Result<()> {
    let client = reqwest::Client::builder().no_proxy().tls_certs_only([]).timeout(READY_WITHIN).build()?;
    let reply = client.get(format!("http://{}/ready", address.trim_start_matches("http://"))).send().await;
    let mut reply = reply.with_context(|| format!("no gateway answers at {address}: name its --metrics-listen"))?;
    let parts = reply.chunk().await?.unwrap_or_default();
    ensure!(reply.status().is_success(), "the gateway is not ready: {}", String::from_utf8_lossy(&parts));
    Ok(())
}

#[tokio::main]
pub async fn migrate(database: &DatabaseArgs, args: &MigrateArgs) -> Result<()> {
    let own = Tenant::own(&args.endpoint, u64::MAX)?;
    let database = open(database, Intent::Import).await?;
    let tenant = Arc::new(match &args.tenant {
        Some(name) => own.acting_for(name)?,
        None => own,
    });
    let logs = Logs::open(&tenant).await?;
    let mut listing = LogListing::new(logs.clone());
    let mut moved = 0;
    let mut failed = HashSet::new();
    let of_token = &tenant.client.hello().tenant;
    let name = tenant.stored_name();
    ensure!(
        of_token == name || args.no_tenants,
        "the token belongs to the tenant {of_token}: pass --tenant, or else --no-tenants"
    );
    while let Some(ids) = listing.next().await? {
        let move_log = async |id| {
            let access = Access {
                tenant: Arc::clone(&tenant),
                memory: Arc::new(Reservation::new(&tenant.memory, &tenant.memory)),
            };
            (id, migration::move_or_delete(&database, &access, &logs, id).await)
        };
        for (id, result) in stream::iter(ids).map(move_log).buffer_unordered(MAX_MOVING).collect::<Vec<_>>().await {
            match result {
                Ok(has_moved) => moved += u64::from(has_moved),
                // The cluster and the archive can both list it.
                Err(error) if failed.insert(id) => eprintln!("{id}: {error}"),
                Err(_) => {}
            }
        }
    }
    writeln!(stdout(), "moved {moved} conversations of the tenant {of_token}")?;
    ensure!(
        failed.is_empty(),
        "{} conversations stay in their sessions: mend the cause, and run the command again",
        failed.len()
    );
    Ok(())
}

#[tokio::main]
pub async fn user(database: &DatabaseArgs, args: &UserArgs) -> Result<()> {
    let tenant = args.tenant.as_deref().unwrap_or(DEFAULT_TENANT);
    // Not even the tables are upgraded before the target is known to be right.
    let mut opened = open(database, Intent::Read).await?;
    if args.tenant.is_some() || !matches!(args.command, UserCommand::Erasures | UserCommand::EraseAgain { .. }) {
        ensure!(
            opened.has_tenant(Some(tenant)).await? || tenant == DEFAULT_TENANT && !opened.has_tenant(None).await?,
            "the database has no record of the tenant {tenant}: check --tenant and --database"
        );
    }
    if matches!(args.command, UserCommand::Erase { .. } | UserCommand::EraseAgain { .. }) {
        drop(opened);
        opened = open(database, Intent::Change).await?;
    }
    let scope = opened.of_tenant(tenant);
    match args.command.clone() {
        UserCommand::List { user } => list(&scope, user.as_deref()).await?,
        UserCommand::Show { user } => print(&scope.read(move |tx| users::describe(tx, &user)).await?)?,
        UserCommand::Export { user } => {
            let mut export = Export::new(scope.user(&user));
            while let Some(lines) = export.next(&scope).await? {
                stdout().write_all(lines.as_bytes())?;
            }
        }
        UserCommand::Erase { user } => {
            let report = users::erase(&scope, scope.user(&user), None).await?;
            print(&report)?;
            // This is no failure, because an erasure can be repeated.
            if report["conversations"] == 0 && report["files"] == 0 {
                eprintln!("warning: this user had no conversation or file. `kvkeep gateway user list` shows the names");
            }
        }
        UserCommand::Erasures => {
            let mut last = Some(Erasure::default());
            while let Some(after) = last {
                let mut page = scope.read(move |tx| users::erasures(tx, &after)).await?;
                page.iter().try_for_each(|erasure| print(&serde_json::to_value(erasure)?))?;
                last = page.pop();
            }
        }
        UserCommand::EraseAgain { file } => {
            for Erasure { tenant, digest, erased_at_ms } in
                read_erasures(&file).with_context(|| file.display().to_string())?
            {
                print(&users::erase(&scope.database.of_tenant(&tenant), digest, Some(erased_at_ms)).await?)?;
            }
        }
    }
    Ok(())
}

async fn open(args: &DatabaseArgs, intent: Intent) -> Result<Database> {
    Database::open(args, intent, u64::MAX).await?.context("this command needs --database, or KVKEEP_DATABASE")
}

async fn list(scope: &Scope, user: Option<&str>) -> Result<()> {
    let user = user.map(|name| scope.user(name));
    let mut after = None;
    loop {
        let page = Page { limit: PAGE, is_ascending: true, after };
        let (rows, has_more) = scope
            .read(move |tx| user.map_or_else(|| users::list(tx, &page), |user| users::conversations(tx, user, &page)))
            .await?;
        rows.iter().try_for_each(print)?;
        if !has_more {
            return Ok(());
        }
        after = rows.last().and_then(|row| row["id"].as_str()).map(str::to_owned);
    }
}

/// Accepts the records themselves, and the replies that contain them.
fn read_erasures(file: &Path) -> Result<Vec<Erasure>> {
    let text = kvkeep_input::text::read(file, MAX_ERASURES_FILE)?;
    let read = |value: serde_json::Result<Value>| {
        value.and_then(|value| serde_json::from_value(value.get("erasure").unwrap_or(&value).clone()))
    };
    let all: Result<_, _> = serde_json::Deserializer::from_str(&text).into_iter().map(read).collect();
    all.context("expected the output of `kvkeep gateway user erasures`")
}

fn print(line: &Value) -> Result<()> {
    Ok(writeln!(stdout(), "{line}")?)
}
