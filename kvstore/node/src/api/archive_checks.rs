//! The server's side of `kvkeep archive fsck`.
//!
//! An archive can be too large to check within one call, so the check proceeds in pages. These first compare the
//! objects with each other, and then verify their bytes.

use kvkeep_archive::{ArchivePage, ObjectName, Scope, Urgency};
use kvkeep_core::{ErrorKind, Result};
use kvkeep_proto::v1;
use tokio::time::Instant;

use super::archive::{ArchiveApi, PAGE_OBJECTS, page_token};
use super::{ApiCall, continued};
use crate::archive::ArchiveTier;

/// Maximum number of problems in one reply.
const MAX_PROBLEMS: usize = 1000;
/// The start of the tokens of pages that verify. The path of the last verified object or folder follows.
const VERIFY: &str = "verify:";
/// Number of objects that are listed for one page that verifies.
const VERIFIED_OBJECTS: usize = 200;

impl ArchiveApi {
    /// Checks a page of the archive.
    pub async fn check_archive(
        &self,
        call: &ApiCall,
        request: v1::CheckArchiveRequest,
    ) -> Result<v1::CheckArchiveReply> {
        let tier = self.archive()?;
        let until = self.config.limits.end_of_wait(call, request.wait_ms);
        if let Some(after) = request.page_token.strip_prefix(VERIFY) {
            return verify_objects(tier, after, until).await;
        }
        let after = page_token(&request.page_token)?;
        let receipt_counter = &tier.lifecycle.receipt_counter;
        let page = continued(until, tier.read_page(None, after, PAGE_OBJECTS, until)).await?;
        let lost = continued(until, tier.lifecycle.scan.find_lost(&page, after)).await?;
        let is_last = page.next.is_none();
        if is_last {
            continued(until, receipt_counter.count()).await?;
        }
        self.sessions.group.consensus().barrier().await?;
        let mut reply = self.walk_archive(move |_, tier| check_page(tier, &page, request.verify)).await?;
        for (folder, why) in lost.into_iter().map(|(folder, why)| (folder.to_string(), why)) {
            if !reply.problems.iter().any(|problem| problem.path.starts_with(&folder)) {
                add_damage(&mut reply, &folder, why);
            }
        }
        if let (true, vanished @ 1..) = (is_last, receipt_counter.vanished()) {
            reply.damaged += vanished;
            add_problem(
                &mut reply,
                &"left",
                format!(
                    "{vanished} idle sessions have vanished with their receipts: check the bucket's lifecycle rules"
                ),
            );
        }
        Ok(reply)
    }
}

/// Verifies the objects after an object or a folder for about half of the time.
async fn verify_objects(tier: &ArchiveTier, after: &str, until: Instant) -> Result<v1::CheckArchiveReply> {
    let mut reply = v1::CheckArchiveReply::default();
    let last_start = until - until.duration_since(Instant::now()) / 2;
    let last = ObjectName::parse(after);
    let mut page = ArchivePage::default();
    let mut _hold = None;
    if let Some(folder) = last.map(|name| name.copy.scope()) {
        _hold = Some(continued(until, tier.archive.refresh(folder, Urgency::Operator)).await?);
        page.folders = vec![folder];
        page.next = Some(folder);
    } else {
        page = continued(until, tier.read_page(None, page_token(after)?, VERIFIED_OBJECTS, last_start)).await?;
    }
    let objects: Vec<_> = {
        let inventory = tier.archive.inventory();
        let all = page.folders.iter().flat_map(|folder| inventory.within(Some(*folder)));
        all.filter(|(name, _)| Some(**name) > last).filter_map(|(_, head)| head.clone().ok()).collect()
    };
    for object in objects {
        match continued(until, tier.archive.verify(&object)).await {
            Ok(()) => reply.verified_bytes += object.name.bytes,
            Err(error) if matches!(error.kind(), ErrorKind::Corrupt | ErrorKind::Unavailable) => {
                if error.kind() == ErrorKind::Corrupt {
                    tier.archive.set_damaged(&object, &error);
                }
                add_damage(&mut reply, &object.name, error);
            }
            // The object was deleted in the meantime.
            Err(error) if error.kind() == ErrorKind::Expired => {}
            Err(error) => return Err(error),
        }
        if Instant::now() >= last_start || reply.problems.len() == MAX_PROBLEMS {
            return Ok(v1::CheckArchiveReply { next_page_token: format!("{VERIFY}{}", object.name), ..reply });
        }
    }
    Ok(v1::CheckArchiveReply {
        next_page_token: page.next.map(|next| format!("{VERIFY}{next}")).unwrap_or_default(),
        ..reply
    })
}

/// Finds unreadable, missing and orphaned objects. `will_verify`: later pages report the damaged ones. Blocks the
/// calling thread.
fn check_page(tier: &ArchiveTier, page: &ArchivePage, will_verify: bool) -> v1::CheckArchiveReply {
    let unneeded = |for_ms| {
        page.folders.iter().flat_map(|folder| tier.lifecycle.folder_gc.unneeded(*folder, for_ms)).collect::<Vec<_>>()
    };
    // The leader has had much time to delete these, unless it must scan the archive.
    let orphans = if tier.lifecycle.scan.progress().is_none() && tier.lifecycle.ownership.is_owner() {
        unneeded(3 * tier.archive.config.grace_ms())
    } else {
        Vec::new()
    };
    let expiring = unneeded(0).len().saturating_sub(orphans.len());
    let inventory = tier.archive.inventory();
    let mut reply = v1::CheckArchiveReply {
        objects: inventory.totals_of(&page.folders).objects,
        orphaned: (orphans.len() + page.foreign.len()) as u64,
        expiring: expiring as u64 + page.deleted,
        next_page_token: page
            .next
            .as_ref()
            .map(Scope::to_string)
            .or(will_verify.then(|| VERIFY.into()))
            .unwrap_or_default(),
        ..Default::default()
    };
    for (name, head) in page.folders.iter().flat_map(|folder| inventory.within(Some(*folder))) {
        match head {
            Err(error) => add_damage(&mut reply, name, error),
            Ok(object) if object.is_damaged() && !will_verify => {
                add_damage(&mut reply, name, "a read has found damage in it")
            }
            Ok(_) => {}
        }
    }
    for (folder, error) in page.unlisted.iter().filter_map(|folder| Some((folder, inventory.why_unlisted(*folder)?))) {
        add_damage(&mut reply, folder, error);
    }
    let ids = page.folders.iter().flat_map(|folder| inventory.copy_ids(Some(*folder)));
    for (name, session) in ids.filter_map(|id| inventory.broken_upload(id)) {
        add_damage(&mut reply, &name, format!("an earlier object of the session {session} is missing or unreadable"));
    }
    orphans
        .iter()
        .for_each(|name| add_problem(&mut reply, name, "no session needs it: `kvkeep archive prune` deletes it"));
    page.foreign
        .iter()
        .for_each(|path| add_problem(&mut reply, path, "no node has written this file, so none deletes it"));
    reply
}

fn add_damage(reply: &mut v1::CheckArchiveReply, path: &impl ToString, why: impl ToString) {
    reply.damaged += 1;
    add_problem(reply, path, why);
}

fn add_problem(reply: &mut v1::CheckArchiveReply, path: &impl ToString, why: impl ToString) {
    if reply.problems.len() < MAX_PROBLEMS {
        reply.problems.push(v1::ArchiveProblem { path: path.to_string(), why: why.to_string() });
    }
}
