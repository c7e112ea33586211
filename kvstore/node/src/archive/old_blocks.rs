//! Replaces the copies of sessions that the cluster lacks by their token ids, if their blocks were dropped or are older than
//! `archive.keep_blocks_ms`. The former objects become orphans. An upload does the same for the other sessions.

use kvkeep_archive::{ObjectDescription, Scope, SessionCopy};
use kvkeep_core::Result;
use kvkeep_core::catalogue::NamespaceRecord;
use kvkeep_core::session::SessionName;
use kvkeep_store::clock::Clock;

use super::view::ArchiveView;

/// Returns whether an operator has dropped the blocks of a copy.
pub(super) fn has_dropped_blocks(copy: &SessionCopy, dropped_ms: u64) -> bool {
    copy.blocks() > 0 && copy.last.name.written_ms <= dropped_ms
}

/// Drops the old blocks in some folders, and returns the number of changed copies. `since`: the last departure before their listing.
pub(super) async fn drop_old_blocks(view: &ArchiveView, folders: &[Scope], since: u64) -> Result<u64> {
    let (archive, mut count, mut failure) = (&view.archive, 0, Ok(()));
    let keep_ms = Some(archive.config.keep_blocks_ms).filter(|ms| *ms > 0 && view.may_delete_by_age());
    let old_ms = keep_ms.map_or(0, |ms| view.blocks.clock.trusted_unix_ms().saturating_sub(ms));
    for folder in folders {
        tokio::task::consume_budget().await;
        let Some(namespace) = archive.namespace_id(folder.namespace).and_then(|id| view.blocks.views.any(id)) else {
            continue;
        };
        let dropped_ms = view.current_blocks(&namespace).dropped_ms;
        if dropped_ms == 0 && old_ms == 0 {
            continue;
        }
        let mut copies: Vec<_> = {
            let inventory = archive.inventory();
            inventory.copy_ids(Some(*folder)).into_iter().filter_map(|id| inventory.copy(id)).collect()
        };
        copies.sort_by_key(|copy| copy.last.name.written_ms);
        for (at, copy) in copies.iter().enumerate() {
            let is_old =
                has_dropped_blocks(copy, dropped_ms) || (copy.blocks() > 0 && copy.session.changed_ms < old_ms);
            if !is_old || view.group.stored().has_uid(copy.last.name.copy.uid) {
                continue;
            }
            // The copies with one id keep their order.
            let before_ms = copies.get(at + 1).map(|next| next.last.name.written_ms);
            match keep_only_tokens(view, &namespace, copy, before_ms, since).await {
                Ok(is_done) => count += u64::from(is_done),
                Err(error) if archive.bucket.failure().is_some() => return Err(error),
                Err(error) => failure = failure.and(Err(error)),
            }
        }
    }
    failure.map(|()| count)
}

async fn keep_only_tokens(
    view: &ArchiveView,
    namespace: &NamespaceRecord,
    copy: &SessionCopy,
    before_ms: Option<u64>,
    since: u64,
) -> Result<bool> {
    let (archive, id, written_ms) = (&view.archive, copy.last.name.copy, copy.last.name.written_ms + 1);
    let tokens = archive.read_tokens(&copy.last).await?;
    archive.inventory().check_accessible(id.scope(), Some(id.uid), copy.last.name.written_ms)?;
    // An older state that is written again would hide a damaged newer one.
    archive.inventory().certain_copy(id.scope())?;
    // The order matters: the upload of a session that returns after the check has a later time.
    let now_ms = Clock::unix_ms();
    view.group.consensus().barrier().await?;
    let name = SessionName { namespace: namespace.id, id: copy.session.id.clone() };
    let has_moved = {
        let table = view.group.stored();
        table.has_uid(id.uid) || table.has_departed(&name, since)
    };
    if has_moved || view.has_tombstone(id.scope()) || before_ms.is_some_and(|before_ms| before_ms <= written_ms) {
        return Ok(false);
    }
    let first = ObjectDescription { first_block: 0, previous: None, ..copy.last.description.clone() };
    let mut upload = archive.upload(id, namespace.handle(), first, None).await?;
    upload.end(0, Some(copy.session.clone()), tokens).await?;
    // The newest copy gets the present time, so that its former objects stay for the grace time, as a running return needs.
    if before_ms.is_some() || view.group.stored().get(&name).is_some() {
        upload.backdate(written_ms);
    }
    upload.write_object(now_ms).await.map(|()| true)
}
