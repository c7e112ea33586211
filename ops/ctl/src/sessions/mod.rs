//! `session`: the commands for sessions.
//!
//! `args` defines their command line. `restore` loads blocks, `token_ids` prints token ids, `file` exports and imports,
//! `private` finds private sessions, `gateway` knows what a deletion leaves, and `bar` shows the progress. The other
//! commands are in this file.

pub mod args;
pub mod bar;
pub mod file;
mod gateway;
mod private;
mod restore;
mod token_ids;

use std::collections::BTreeMap;

use kvkeep_client::ErrorKind;
use kvkeep_client::sessions::{ListSessions, ManifestBlock};
use kvkeep_core::ids::{NamespaceId, WeightsVersion};
use kvkeep_core::{ErrorKind as CoreKind, Handle, MissReason, Tier};
use serde_json::{Value, json};

use crate::archive::restore_with_namespace;
use crate::confirm::report_dry_run;
use crate::failure::Outcome;
use crate::output::fields;
use crate::server::{Server, label};
use crate::units::counted;
use crate::{session_count, show};
pub use file::rotate_file;

use args::{ExportArgs, HintArgs, ListArgs, RestoreArgs, SessionSubcommand as Sub};

/// Maximum number of runs of blocks that `session explain` shows.
const MAX_RUNS: usize = 1000;

/// `session`
pub async fn run(server: &Server, command: &Sub) -> Outcome {
    let session = match command {
        Sub::List(args) => return list(server, args).await,
        Sub::Import(args) => return file::import(server, args).await,
        Sub::Show(session) | Sub::Tokens(session) | Sub::Explain(session) => session,
        Sub::Unpin(session) | Sub::Close(session) => session,
        Sub::Restore(RestoreArgs { session, .. }) | Sub::Hint(HintArgs { session, .. }) => session,
        Sub::Pin { session, .. } | Sub::Fork { session, .. } | Sub::Truncate { session, .. } => session,
        Sub::Delete { session, .. } | Sub::Export(ExportArgs { session, .. }) => session,
    };
    let name = session.namespace.name();
    let found = match command {
        Sub::Show(_) | Sub::Tokens(_) | Sub::Explain(_) | Sub::Export(_) => server.namespace_to_read(name).await,
        _ => server.namespace(name).await,
    };
    let (mut namespace, mut ns) = match found {
        // A new cluster does not have the namespace of an archived session yet.
        Err(_)
            if matches!(command, Sub::Restore(_))
                && server.has("archive")
                && restore_with_namespace(server, &session.id, name).await? =>
        {
            server.namespace(name).await?
        }
        found => found?,
    };
    // A command that changes a private session must name its own namespace.
    if matches!(command, Sub::Show(_) | Sub::Tokens(_) | Sub::Explain(_))
        && let Some(own) = private::holder(server, &namespace.name, &ns, &session.id).await?
    {
        (namespace, ns) = server.namespace(Some(&own.name)).await?;
    }
    let (sessions, id, call, out) = (ns.sessions(), session.id.as_str(), &server.call, server.out);
    let info = match command {
        Sub::Pin { tier, .. } => sessions.pin(id, *tier, call).await?,
        Sub::Unpin(_) => sessions.unpin(id, call).await?,
        Sub::Fork { new, at, .. } => sessions.fork(id, new, *at, call).await?.0,
        Sub::Truncate { blocks, keep_tokens, .. } => sessions.truncate(id, *blocks, *keep_tokens, call).await?,
        Sub::Close(_) => sessions.close(id, call).await?,
        Sub::Hint(args) => {
            let blocks = sessions.hint(id, &args.hints(), call).await?;
            return out.print("session_hint", json!({ "session_id": id, "blocks": blocks }));
        }
        Sub::Delete { consent, ignore_not_found, .. } => {
            let (size, unknown) = match sessions.get(id, call).await {
                Ok(info) => {
                    let (blocks, tokens) =
                        (counted(info.blocks, "block", "blocks"), counted(info.tokens, "token", "tokens"));
                    (format!("{}, {blocks}, {tokens}", info.kind().word()), None)
                }
                Err(e) if e.kind() == ErrorKind::Refused(CoreKind::UnknownSession) => {
                    ("only the archive can have it".to_owned(), Some(e))
                }
                Err(e) if e.kind() == ErrorKind::Refused(CoreKind::Corrupt) => ("damaged".to_owned(), Some(e)),
                Err(e) => return Err(e.into()),
            };
            let may_exist = unknown.is_none() || server.has("archive");
            let holder = unknown.is_none().then_some(&sessions);
            let action = async {
                let branches = session_count::of_branches(server, &namespace, id, holder).await?;
                Ok(format!("delete session {id} of {} ({size}){branches}", label(&namespace)))
            };
            let remains = gateway::remains(&namespace.name, id);
            if may_exist && !consent.allows(out, action).await? {
                return remains.map_or(Ok(()), |remains| out.line(&remains));
            }
            let deleted = may_exist && sessions.delete(id, call).await?;
            if let Some(unknown) = unknown.filter(|_| !deleted && !ignore_not_found) {
                return Err(unknown.into());
            }
            if consent.dry_run {
                return report_dry_run(out, &format!("delete nothing, because there is no session {id}"));
            }
            let mut fields = json!({ "session_id": id, "namespace_id": namespace.namespace_id, "deleted": deleted });
            if let Some(remains) = remains {
                fields["remains"] = remains.into();
            }
            return out.print("session_delete", fields);
        }
        Sub::Explain(_) => {
            let blocks = sessions.manifest_all(id, call).await?;
            let (runs, left_out) = runs(&blocks);
            let fields = json!({ "session_id": id, "blocks": blocks.len(), "left_out_blocks": left_out, "runs": runs });
            return out.print("session_explain", fields);
        }
        Sub::Tokens(_) => return token_ids::print(server, &sessions, id).await,
        Sub::Restore(args) => return restore::run(server, &sessions, args).await,
        Sub::Export(args) => return file::export(server, namespace, &sessions, args).await,
        Sub::Show(_) | Sub::List(_) | Sub::Import(_) => {
            let mut fields = show::session(&sessions.get(id, call).await?, &[namespace]);
            add_counts(&mut fields, &sessions.manifest_all(id, call).await?);
            return out.print("session", fields);
        }
    };
    out.print("session", show::session(&info, &[namespace]))
}

/// `session list`
async fn list(server: &Server, args: &ListArgs) -> Outcome {
    let name = args.namespace.name();
    let (namespaces, handle) = match name {
        Some(_) => server.namespace_to_read(name).await.map(|(info, ns)| (vec![info], ns.handle))?,
        None => (server.namespaces().await?, Handle { namespace: NamespaceId(0), weights_version: WeightsVersion(0) }),
    };
    let which = ListSessions {
        all_namespaces: name.is_none(),
        id_prefix: args.prefix.clone().unwrap_or_default(),
        durability: None,
        state: args.state,
        attributes: args.attribute.iter().cloned().collect(),
    }
    .with_kind(args.durability);
    let sessions = server.client.attach(handle).sessions();
    let (found, more) = match args.active {
        true => sessions.list_active(&which, args.limit as usize, &server.call).await?,
        false => sessions.list(&which, args.limit as usize, &server.call).await?,
    };
    let found = show::list(&found, |session| show::session(session, &namespaces));
    server.out.print("sessions", json!({ "sessions": found, "more": more }))?;
    let tenant = &server.client.hello().tenant;
    match namespaces.iter().any(|namespace| namespace.tenant != *tenant) {
        true => {
            server.out.line(&format!("\nthese are the sessions of the tenant {tenant}. --tenant shows those of others"))
        }
        false => Ok(()),
    }
}

/// Adds the numbers of blocks by tier, and of missing blocks by reason. A block counts for each tier that has a copy.
/// The server does not know the size of those that only other nodes store.
fn add_counts(session: &mut Value, blocks: &[ManifestBlock]) {
    let (mut tiers, mut missing) = (BTreeMap::<_, (u64, u64)>::new(), BTreeMap::<_, u64>::new());
    for block in blocks {
        if block.is_here() || block.tier == Some(Tier::Remote) {
            for tier in copies(block) {
                let (count, bytes) = tiers.entry(tier).or_default();
                *count += 1;
                *bytes += block.bytes;
            }
        } else {
            *missing.entry(block.reason.map_or(block.status.word(), MissReason::word)).or_default() += 1;
        }
    }
    session["missing_blocks"] = missing.values().sum::<u64>().into();
    let of_tier = |(tier, (blocks, bytes)): (Tier, (u64, u64))| json!({ "tier": tier, "blocks": blocks, "bytes": (tier != Tier::Remote).then_some(bytes) });
    session["tiers"] = tiers.into_iter().map(of_tier).collect();
    session["missing"] = missing.iter().map(|(reason, n)| json!({ "reason": reason, "blocks": n })).collect();
}

/// Returns the tiers that have a copy of a block. If no tier has all of its parts, returns the slowest one.
fn copies(block: &ManifestBlock) -> Vec<Tier> {
    if block.tiers.is_empty() { block.tier.into_iter().collect() } else { block.tiers.clone() }
}

/// Groups consecutive blocks in the same state. Returns at most [`MAX_RUNS`] groups, and the number of blocks after them.
fn runs(blocks: &[ManifestBlock]) -> (Vec<Value>, usize) {
    let state = |b: &ManifestBlock| (b.status, copies(b), b.reason, b.durability);
    let mut next = 0;
    let groups = blocks.chunk_by(|a, b| state(a) == state(b)).take(MAX_RUNS).map(|group| {
        let (first_block, block) = (next, &group[0]);
        next += group.len();
        fields!(block =>
            first_block: first_block,
            blocks: group.len(),
            bytes: group.iter().map(|b| b.bytes).sum::<u64>(),
            durability, status, tier,
            tiers: copies(block),
            reason: block.reason.map(MissReason::word),
            why,
        )
    });
    (groups.collect(), blocks.len() - next)
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvkeep_core::{Digest, Durability, PartStatus};

    fn block(status: PartStatus, tier: Option<Tier>) -> ManifestBlock {
        ManifestBlock {
            digest: Digest::from_slice(&[0; 16]).unwrap(),
            key: None,
            status,
            tier,
            tiers: tier.into_iter().collect(),
            reason: (status == PartStatus::Miss).then_some(MissReason::Evicted),
            durability: Durability::Cached,
            bytes: 10,
            why: String::new(),
        }
    }

    #[test]
    fn blocks_that_fare_alike_are_one_run() {
        let mut blocks = Vec::new();
        for (status, tier, n) in [
            (PartStatus::Hit, Some(Tier::Dram), 3),
            (PartStatus::Miss, None, 1),
            (PartStatus::Hit, Some(Tier::Dram), 2),
        ] {
            blocks.extend((0..n).map(|_| block(status, tier)));
        }
        let (runs, left_out) = runs(&blocks);
        let runs: Vec<_> = runs.iter().map(|r| [&r["first_block"], &r["blocks"], &r["bytes"]]).collect();
        assert_eq!((json!(runs), left_out), (json!([[0, 3, 30], [3, 1, 10], [4, 2, 20]]), 0));
    }

    #[test]
    fn runs_are_bounded_and_what_is_left_out_is_counted() {
        let states = [PartStatus::Hit, PartStatus::Miss].into_iter().cycle();
        let blocks: Vec<_> = states.take(MAX_RUNS + 5).map(|status| block(status, None)).collect();
        let (runs, left_out) = runs(&blocks);
        assert_eq!((runs.len(), left_out), (MAX_RUNS, 5));
    }
}
