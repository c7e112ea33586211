//! `archive`: the commands for the sessions in object storage.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use clap::{ArgGroup, Args, Subcommand};
use futures_util::{StreamExt as _, stream};
use indicatif::{BinaryBytes, ProgressBar, ProgressStyle};
use kvkeep_client::convert;
use kvkeep_client::proto::{ArchivedSessionInfo, CheckArchiveReply, RestoreArchivedReply};
use kvkeep_help::examples;
use serde_json::{Value, json};

use crate::archive_pages::{ArchivePass, BATCH_SESSIONS, label};
use crate::confirm::{Consent, report_dry_run};
use crate::failure::{Failure, Outcome};
use crate::output::fields;
use crate::server::Server;
use crate::units::counted;
use crate::{archive_decisions, session_count, show, units};

/// Number of sessions that are restored at the same time.
const RESTORES: usize = 8;
/// Number of sessions that one call deletes.
const PRUNED_PER_CALL: usize = 200;
/// Maximum number of problems that `fsck` shows.
const MAX_PROBLEMS: usize = 10_000;

#[derive(Debug, Subcommand)]
pub enum ArchiveCommand {
    /// Show the size of the archive, and what waits to be archived
    Status,
    /// List the archived sessions
    #[command(after_help = examples(&[
        "kvkeepctl archive list --namespace acme/llama",
        "kvkeepctl archive list bob --json",
    ]))]
    List {
        /// List only the sessions with this id
        id: Option<String>,
        #[command(flatten)]
        filter: ArchiveFilter,
        /// Maximum number of sessions to list
        #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
        limit: u32,
    },
    /// Restore sessions that only the archive has, and repair those that are damaged or behind their copy. Their tenants and namespaces are created, too
    #[command(group = ArgGroup::new("sessions").args(["id", "all"]).required(true))]
    #[command(after_help = examples(&[
        "kvkeepctl archive restore --all",
        "kvkeepctl archive restore bob --as bob-archived",
    ]))]
    Restore {
        /// Id of the session
        id: Option<String>,
        /// Restore all sessions that the cluster does not have, or has in a worse state
        #[arg(long)]
        all: bool,
        /// Give the session this id, for example because another session has its own
        #[arg(long = "as", value_name = "ID", conflicts_with = "all")]
        new_id: Option<String>,
        /// Use this one of several copies with the same id: its copy_id in `archive list --json` [default: the newest one]
        #[arg(long, value_name = "COPY_ID", conflicts_with = "all")]
        copy: Option<String>,
        #[command(flatten)]
        filter: ArchiveFilter,
        #[command(flatten)]
        resume: Resume,
    },
    /// Delete objects that no session needs. With an id or --older-than, also delete archived sessions that the cluster does not have
    #[command(after_help = examples(&[
        "kvkeepctl archive prune --older-than 90days --idle",
        "kvkeepctl archive prune bob --namespace llama --yes",
    ]))]
    Prune {
        /// Id of an archived session to delete
        id: Option<String>,
        /// Delete the archived sessions whose last change is older than this, such as 90days
        #[arg(long, value_name = "TIME", value_parser = units::age)]
        older_than: Option<Duration>,
        #[command(flatten)]
        filter: ArchiveFilter,
        /// Also delete idle sessions, which have left this cluster and whose only copy is in the archive
        #[arg(long)]
        idle: bool,
        #[command(flatten)]
        consent: Consent,
        #[command(flatten)]
        resume: Resume,
    },
    /// Give up data that is reported as lost. Its sessions continue from what is left of them, or are deleted
    #[command(group = ArgGroup::new("sessions").args(["id", "all"]).required(true))]
    #[command(after_help = examples(&["kvkeepctl archive accept-loss bob", "kvkeepctl archive accept-loss --all --yes"]))]
    AcceptLoss {
        /// Id of the session, in any namespace
        id: Option<String>,
        /// Accept all reported losses
        #[arg(long)]
        all: bool,
        #[command(flatten)]
        consent: Consent,
    },
    /// Take the archive from another cluster, which can only read it afterwards
    TakeOver {
        #[command(flatten)]
        consent: Consent,
    },
    /// Look for damaged, missing and orphaned objects
    Fsck {
        /// Also read and verify all bytes of the archive
        #[arg(long)]
        verify: bool,
        #[command(flatten)]
        resume: Resume,
    },
}

/// Continues a pass over the archive
#[derive(Debug, Default, Args)]
pub struct Resume {
    /// Continue an interrupted run of this command at the token that it printed last
    #[arg(id = "resume", long = "resume", value_name = "TOKEN", default_value = "", hide_default_value = true)]
    token: String,
}

/// Selects archived sessions
#[derive(Debug, Default, Args)]
pub struct ArchiveFilter {
    /// Use only this namespace: its name, or TENANT/NAME [default: all namespaces of all tenants, or of --tenant]
    #[arg(long, short)]
    pub namespace: Option<String>,
}

/// `archive`
pub async fn run(server: &Server, command: &ArchiveCommand) -> Outcome {
    match command {
        ArchiveCommand::Status => status(server).await,
        ArchiveCommand::List { id, filter, limit } => {
            let mut pass = ArchivePass::new(server, id.as_deref(), filter.namespace.as_deref(), None);
            let all = pass.next_sessions(BATCH_SESSIONS.max(*limit as usize + 1)).await?.unwrap_or_default();
            drop(pass);
            let listed = &all[..all.len().min(*limit as usize)];
            let columns = |session: &_| if server.out.json { session_fields(session) } else { short_fields(session) };
            server.out.print(
                "archive_sessions",
                json!({ "archived_sessions": show::list(listed, columns), "more": listed.len() < all.len() }),
            )?;
            check_readable(server).await
        }
        ArchiveCommand::Restore { id, new_id, copy, filter, resume, .. } => {
            let pass = ArchivePass::new(server, id.as_deref(), filter.namespace.as_deref(), Some(&resume.token));
            restore(server, pass, new_id.as_deref(), copy.as_deref()).await
        }
        ArchiveCommand::Prune { id, older_than, filter, idle, consent, resume } => {
            let pass = ArchivePass::new(server, id.as_deref(), filter.namespace.as_deref(), Some(&resume.token));
            prune(server, pass, *older_than, *idle, *consent).await
        }
        ArchiveCommand::AcceptLoss { id, consent, .. } => {
            archive_decisions::accept_loss(server, id.as_deref(), *consent).await
        }
        ArchiveCommand::TakeOver { consent } => archive_decisions::take_over(server, *consent).await,
        ArchiveCommand::Fsck { verify, resume } => {
            fsck(server, ArchivePass::new(server, None, None, Some(&resume.token)), *verify).await
        }
    }
}

async fn status(server: &Server) -> Outcome {
    let s = server.client.admin().archive(&server.call).await?;
    let mut fields = fields!(s =>
        url, ownership, is_read_completely: s.listed, sessions, active_sessions, lost_sessions, pending_sessions, pending_deletions, objects, bytes,
        uncompressed_bytes: s.part_bytes,
        prefix_bytes, unencrypted_objects, unreadable_objects, requests, failed_requests, written_bytes, read_bytes, deleted_objects, departures, returns,
        problems,
    );
    if s.scanned {
        fields["scanned_objects"] = s.scanned_objects.into();
        fields["scan_ended_unix_ms"] = Some(s.scan_ended_unix_ms).filter(|ms| *ms != 0).into();
    }
    server.out.print("archive_status", fields)?;
    if s.problems.is_empty() { Ok(()) } else { Err(Failure::failed("the archive has a problem: see above")) }
}

/// Fails if the archive has objects that the server cannot read. A list lacks their sessions.
async fn check_readable(server: &Server) -> Outcome {
    match server.client.admin().archive(&server.call).await?.unreadable_objects {
        0 => Ok(()),
        objects => Err(Failure::failed(format!(
            "{} missing or cannot be read, so sessions may be missing",
            counted(objects, "object is", "objects are")
        ))
        .advise(
            "`kvkeep archive fsck` shows why. They may be lost, the server may lack the master key, or the storage may refuse them",
        )),
    }
}

fn is_in_cluster(session: &ArchivedSessionInfo) -> bool {
    matches!(&*session.state, "current" | "outdated")
}

/// Returns whether the cluster has the session of this copy, but in a worse state.
fn is_better(session: &ArchivedSessionInfo) -> bool {
    matches!(&*session.state, "needed" | "ahead")
}

fn short_fields(s: &ArchivedSessionInfo) -> Value {
    let notes = [(true, &*s.state), (s.idle, "idle"), (s.blocks_left, "blocks left"), (s.damaged, "damaged")];
    let state = notes.iter().filter(|(applies, _)| *applies).map(|(_, note)| *note).collect::<Vec<_>>().join(", ");
    fields!(s => namespace: label(s), session_id, state: state, blocks, missing_blocks, tokens, bytes, archived_unix_ms)
}

fn session_fields(s: &ArchivedSessionInfo) -> Value {
    fields!(s =>
        tenant, namespace, session_id, state, damaged,
        durability: convert::durability_opt_from_proto(s.durability).ok().flatten(),
        idle, blocks_left, blocks, missing_blocks, tokens, bytes, objects, changed_unix_ms, archived_unix_ms, copy_id,
    )
}

fn no_session(id: &str) -> Failure {
    Failure::failed(format!("the archive has no session {id}")).advise("`kvkeep archive list` shows all")
}

fn progress(server: &Server, total: u64, template: &str) -> ProgressBar {
    let bar = if server.out.json { ProgressBar::hidden() } else { ProgressBar::new(total) };
    bar.with_style(ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar()))
}

/// Restores a session of the own tenant whose namespace does not exist. Returns whether the archive has exactly one such session.
pub async fn restore_with_namespace(server: &Server, id: &str, namespace: Option<&str>) -> Outcome<bool> {
    // Only administrators can list the archive.
    let found = ArchivePass::new(server, Some(id), namespace, None).next_sessions(usize::MAX).await;
    let mut found = found.ok().flatten().unwrap_or_default();
    found.retain(|session| session.tenant == server.client.hello().tenant && session.state == "only_archived");
    found.dedup_by_key(|session| label(session));
    let [session] = &found[..] else { return Ok(false) };
    restore_one(server, session, None, &progress(server, session.blocks, BLOCKS_BAR)).await.map(|_| true)
}

const BLOCKS_BAR: &str = "restore {wide_bar} {pos}/{len} blocks, {eta} left\n{msg}";

async fn restore_one(
    server: &Server,
    session: &ArchivedSessionInfo,
    new_id: Option<&str>,
    bar: &ProgressBar,
) -> Outcome<RestoreArchivedReply> {
    let mut shown = 0;
    loop {
        let reply = server.client.admin().restore_archived(&session.copy_id, new_id, &server.call).await?;
        bar.inc(reply.blocks.saturating_sub(std::mem::replace(&mut shown, reply.blocks)));
        if reply.done {
            return Ok(reply);
        }
    }
}

/// The sums over the restored sessions.
#[derive(Default)]
struct Restored {
    attempts: usize,
    sessions: u64,
    blocks: u64,
    tokens: u64,
    problems: Vec<Value>,
    is_damaged: bool,
}

/// Restores those of some sorted sessions that need it.
async fn restore_some(
    pass: &ArchivePass<'_>,
    mut found: Vec<ArchivedSessionInfo>,
    new_id: Option<&str>,
    all: &mut Restored,
) -> Outcome {
    let (server, id) = (pass.server, pass.id);
    // `--all` cannot restore a session whose id is in use. It is reported, so that nobody assumes that everything is back.
    found.retain(|session| new_id.is_some() || !is_in_cluster(session) || session.blocks_left);
    found.sort_by_cached_key(|session| {
        (
            label(session),
            session.session_id.clone(),
            is_in_cluster(session) && new_id.is_some(),
            !(is_better(session) || session.blocks_left && new_id.is_none()),
        )
    });
    found.dedup_by_key(|session| (label(session), session.session_id.clone()));
    if id.is_some() && found.len() > 1 {
        let names: Vec<_> = found.iter().map(label).collect();
        return Err(Failure::usage("several namespaces have this session: choose one with --namespace")
            .advise(names.join(", ")));
    }
    let bar =
        progress(server, found.iter().map(|session| session.blocks).sum(), BLOCKS_BAR).with_message(pass.progress());
    let results: Vec<_> = stream::iter(&found)
        .map(|session| restore_one(server, session, new_id, &bar))
        .buffered(RESTORES)
        .collect()
        .await;
    bar.finish_and_clear();
    all.attempts += found.len();
    for (session, result) in found.iter().zip(results) {
        let why = match result {
            Err(failure) => Some(failure.message),
            Ok(reply) => {
                (all.sessions, all.blocks, all.tokens) =
                    (all.sessions + 1, all.blocks + reply.blocks, all.tokens + reply.tokens);
                // A repair keeps a truncation that was not archived yet.
                let is_short = session.state != "needed"
                    && (reply.tokens < session.tokens || (reply.weights_current && reply.blocks < session.blocks));
                let is_cut = reply.lost_blocks + reply.lost_tokens > 0;
                all.is_damaged |= is_short || is_cut || reply.lost_later_state;
                match (is_short, reply.weights_current) {
                    _ if is_cut => Some(format!(
                        "its last {} blocks and {} token ids were lost, and the archive did not have them",
                        reply.lost_blocks, reply.lost_tokens
                    )),
                    _ if reply.lost_later_state => {
                        Some("its newest state is lost, so it continues from an older one".into())
                    }
                    (true, _) => Some(format!(
                        "its copy is damaged: it has only {} blocks and {} token ids",
                        reply.blocks, reply.tokens
                    )),
                    (false, false) => Some("its namespace has other weights: it has only its token ids".to_owned()),
                    (false, true) => None,
                }
            }
        };
        all.problems.extend(why.map(|why| fields!(session => namespace: label(session), session_id, why: why)));
    }
    Ok(())
}

async fn restore(server: &Server, mut pass: ArchivePass<'_>, new_id: Option<&str>, copy: Option<&str>) -> Outcome {
    let (id, mut all) = (pass.id, Restored::default());
    while let Some(mut found) = pass.next_sessions(if id.is_some() { BATCH_SESSIONS } else { 1 }).await? {
        found.retain(|session| copy.is_none_or(|copy| copy == session.copy_id));
        if let Some(id) = id.filter(|_| found.is_empty()) {
            return check_readable(server).await.and(Err(no_session(id)));
        }
        pass.hide_progress();
        restore_some(&pass, found, new_id, &mut all).await?;
        pass.set_done(format!("{} restored", counted(all.sessions, "session", "sessions")));
    }
    drop(pass);
    let Restored { attempts, sessions: restored, blocks, tokens, problems: failed, is_damaged: damaged } = all;
    let message = format!("{} not restored completely", counted(failed.len(), "session was", "sessions were"));
    let is_complete = failed.is_empty();
    server.out.print(
        "archive_restore",
        json!({ "restored_sessions": restored, "blocks": blocks, "tokens": tokens, "problems": failed }),
    )?;
    if id.is_none() {
        check_readable(server).await?;
        archive_decisions::check_nothing_lost(server).await?;
    }
    match (is_complete, damaged) {
        (true, _) if attempts == 0 => {
            server.out.line("\nthere was nothing to restore: the cluster has these sessions, or the archive has none")
        }
        (true, _) => Ok(()),
        (false, true) => Err(Failure::damaged(message)),
        (false, false) => Err(Failure::failed(message)),
    }
}

/// The start of the tokens with which `prune` continues after it has deleted the sessions.
const ORPHANS: &str = "orphans:";

async fn prune(
    server: &Server,
    mut pass: ArchivePass<'_>,
    older_than: Option<Duration>,
    delete_idle: bool,
    consent: Consent,
) -> Outcome {
    let mut yes = consent.is_given();
    let (admin, id, mut sessions, mut objects, mut bytes) = (server.client.admin(), pass.id, 0, 0, 0);
    let before =
        SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().saturating_sub(older_than.unwrap_or_default());
    let mut spared = 0;
    pass.batch_until = id.is_none().then(|| Instant::now() + session_count::time_limit(server));
    while (id.is_some() || older_than.is_some()) && !pass.token().starts_with(ORPHANS) {
        let at_least = if yes && id.is_none() { 1 } else { BATCH_SESSIONS };
        let Some(mut found) = pass.next_sessions(at_least).await? else { break };
        if let Some(id) = id.filter(|_| found.iter().all(is_in_cluster)) {
            let exists = || {
                Failure::failed(format!("the cluster has the session {id}"))
                    .advise("`kvkeep session delete` deletes it there and in the archive")
            };
            return Err(if found.is_empty() { no_session(id) } else { exists() });
        }
        found.retain(|session| {
            !is_in_cluster(session)
                && (id.is_some() || !is_better(session))
                && (older_than.is_none() || u128::from(session.changed_unix_ms) < before.as_millis())
        });
        let count = found.len();
        found.retain(|session| delete_idle || !session.idle);
        spared += count - found.len();
        if !found.is_empty() && !std::mem::replace(&mut yes, true) {
            let bytes = BinaryBytes(found.iter().map(|session| session.bytes).sum());
            let sessions = counted(found.len(), "session that exists", "sessions that exist");
            let idle = found.iter().filter(|session| session.idle).count();
            let (at_least, further) = match pass.has_ended() {
                false => ("at least ", ", and all further ones in the rest of the archive"),
                true if check_readable(server).await.is_err() => ("", session_count::UNREADABLE),
                true => ("", ""),
            };
            pass.hide_progress();
            let action = format!("delete {at_least}{sessions} only in the archive ({idle} idle, {bytes}){further}");
            if !consent.allows(server.out, async { Ok(action) }).await? {
                return Ok(());
            }
        }
        let ids: Vec<_> = found.into_iter().map(|session| session.copy_id).collect();
        for ids in ids.chunks(PRUNED_PER_CALL) {
            let reply = pass.attempt(admin.prune_copies(ids, delete_idle, &server.long_call())).await?;
            (sessions, objects, bytes) =
                (sessions + ids.len() as u64 - reply.kept_sessions, objects + reply.objects, bytes + reply.bytes);
            pass.set_done(format!("{} deleted", counted(sessions, "session", "sessions")));
        }
    }
    if consent.dry_run {
        drop(pass);
        return report_dry_run(server.out, "delete no session, and only objects that no session needs");
    }
    // An id must not make a pass over a large archive necessary.
    if id.is_none() || !admin.archive(&server.call).await?.scanned {
        let mut token = pass.token().strip_prefix(ORPHANS).unwrap_or_default().to_owned();
        loop {
            pass.advance(format!("{ORPHANS}{token}"), 0);
            let reply = pass.attempt(admin.prune_orphans(&token, &server.long_call())).await?;
            (objects, bytes, token) = (objects + reply.objects, bytes + reply.bytes, reply.next_page_token);
            if token.is_empty() {
                break;
            }
            pass.advance(format!("{ORPHANS}{token}"), reply.checked_objects);
        }
    }
    drop(pass);
    server.out.print(
        "archive_prune",
        json!({ "deleted_sessions": sessions, "deleted_objects": objects, "deleted_bytes": bytes, "kept_idle_sessions": spared }),
    )?;
    if spared == 0 {
        Ok(())
    } else {
        server.out.line("\nidle sessions were kept, because this is their only copy. --idle deletes them")
    }
}

async fn fsck(server: &Server, mut pass: ArchivePass<'_>, verify: bool) -> Outcome {
    let (admin, mut all) = (server.client.admin(), CheckArchiveReply::default());
    loop {
        let token = pass.token().to_owned();
        let page = pass.attempt(admin.check_archive(verify, &token, &server.long_call())).await?;
        all.problems.extend(page.problems.into_iter().take(MAX_PROBLEMS - all.problems.len()));
        all.objects += page.objects;
        all.verified_bytes += page.verified_bytes;
        all.damaged += page.damaged;
        all.orphaned += page.orphaned;
        all.expiring += page.expiring;
        if page.next_page_token.is_empty() {
            break;
        }
        pass.advance(page.next_page_token, page.objects);
        if all.verified_bytes > 0 {
            pass.set_done(format!("{} verified", BinaryBytes(all.verified_bytes)));
        }
    }
    drop(pass);
    let problems = show::list(&all.problems, |problem| fields!(problem => path, why));
    server.out.print(
        "archive_fsck",
        fields!(all => objects, verified_bytes, damaged, orphaned, soon_deleted: all.expiring, problems: problems),
    )?;
    match (all.damaged, all.orphaned) {
        (0, 0) => Ok(()),
        (0, orphaned) => Err(Failure::failed(format!(
            "the archive has {}",
            counted(orphaned, "orphaned object", "orphaned objects")
        ))),
        _ => Err(Failure::damaged("the archive is damaged, or a key is missing")
            .advise("sessions that the cluster has are archived again by themselves. For others, put the objects back, or run `kvkeep archive accept-loss`")),
    }
}
