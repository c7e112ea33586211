//! Records in the archive what has happened to sessions.
//!
//! A cluster that was rebuilt or restored from a backup must still know which sessions were deleted, have left or will
//! expire. These facts are stored as *marks*: empty objects beside the folder `v1`, whose names hold all the
//! information.
//!
//! ```text
//! left/NAMESPACE/SESSION/UID-TIME              receipt: the session has left the cluster with the object of this time
//! deleted/NAMESPACE-SESSION-UID                this session was deleted
//! removed/NAMESPACE/CLUSTER-TERM-TIME[-done]   the namespace was removed
//! due/DAY/TIME-NAMESPACE-SESSION               reminder: something in this folder expires at this time
//! ```
//! No mark is ever overwritten, so a put that arrives late cannot undo a later one, and a cold storage class does not hide it.

use std::fmt;
use std::sync::Arc;

use futures_util::future::try_join;
use kvkeep_core::Result;

use crate::bucket::{ArchiveBucket, LIST_PAGE, Urgency};
use crate::names::{CopyId, NameHash, ObjectName, Scope};
use crate::pages::{ListedObject, Listing};

const DAY_MS: u64 = 86_400_000;
/// With this many names, a page and the knowledge that another one follows take one request.
const MARK_PAGE: usize = LIST_PAGE - 1;

/// The record that a session has left its cluster, so that its folder must have this upload or a later one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Receipt {
    /// The copy.
    pub copy: CopyId,
    /// The time in the name of its last object.
    pub written_ms: u64,
    /// When the receipt was stored, on the storage's clock.
    pub stored_ms: u64,
}

impl Receipt {
    /// Returns the receipt for the last object of an upload.
    pub fn of(last: ObjectName) -> Self {
        Self { copy: last.copy, written_ms: last.written_ms, stored_ms: 0 }
    }

    /// Returns whether it is the receipt for an object.
    pub fn names(&self, object: &ObjectName) -> bool {
        (self.copy, self.written_ms) == (object.copy, object.written_ms)
    }

    fn parse(listed: &ListedObject) -> Option<Self> {
        let [_, namespace, session, uid, written_ms] = fields(&listed.path)[..] else { return None };
        let namespace = NameHash::parse(namespace)?;
        let session = NameHash::parse(session)?;
        let copy = CopyId { namespace, session, uid: u64::from_str_radix(uid, 16).ok()? };
        Some(Self { copy, written_ms: written_ms.parse().ok()?, stored_ms: listed.stored_ms })
    }
}

impl fmt::Display for Receipt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{:016x}-{}", receipt_folder(self.copy.scope()), self.copy.uid, self.written_ms)
    }
}

fn receipt_folder(Scope { namespace, session }: Scope) -> String {
    session.map_or_else(|| format!("left/{namespace}"), |session| format!("left/{namespace}/{session}"))
}

/// The record that a session was deleted.
#[derive(Clone, Copy, Debug)]
pub struct DeletionMark(pub CopyId);

impl fmt::Display for DeletionMark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "deleted/{}-{}-{:016x}", self.0.namespace, self.0.session, self.0.uid)
    }
}

/// The record that a namespace was removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RemovalMark {
    /// The namespace.
    pub namespace: NameHash,
    /// The cluster that has removed it.
    pub cluster: u64,
    /// The term in which that cluster has owned the archive.
    pub term: u64,
    /// The time of the removal, on the clock of that cluster.
    pub removed_ms: u64,
    /// Its objects are gone, so that any others belong to a later namespace with the same name.
    pub is_done: bool,
}

impl RemovalMark {
    fn parse(listed: &ListedObject) -> Option<Self> {
        let [_, namespace, cluster, term, removed_ms, ref rest @ ..] = fields(&listed.path)[..] else { return None };
        let namespace = NameHash::parse(namespace)?;
        let cluster = u64::from_str_radix(cluster, 16).ok()?;
        Some(Self {
            namespace,
            cluster,
            term: term.parse().ok()?,
            removed_ms: removed_ms.parse().ok()?,
            is_done: !rest.is_empty(),
        })
    }
}

impl fmt::Display for RemovalMark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let done = if self.is_done { "-done" } else { "" };
        write!(f, "removed/{}/{:016x}-{}-{}{done}", self.namespace, self.cluster, self.term, self.removed_ms)
    }
}

/// A request to look at the folder of a session at some time. A needless one costs only that look.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reminder {
    /// The time, in milliseconds since 1970.
    pub due_ms: u64,
    /// The folder.
    pub folder: Scope,
}

impl Reminder {
    fn parse(listed: &ListedObject) -> Option<Self> {
        let [_, _, due_ms, namespace, session] = fields(&listed.path)[..] else { return None };
        let folder = Scope { namespace: NameHash::parse(namespace)?, session: Some(NameHash::parse(session)?) };
        Some(Self { due_ms: due_ms.parse().ok()?, folder })
    }
}

impl fmt::Display for Reminder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { due_ms, folder: Scope { namespace, session } } = self;
        write!(f, "due/{:012}/{due_ms:020}-{namespace}-{}", due_ms / DAY_MS, session.unwrap_or_default())
    }
}

fn fields(path: &str) -> Vec<&str> {
    path.split(['/', '-']).collect()
}

/// Reads and writes marks. Every method fails if a request does.
pub struct ArchiveMarks(pub(crate) Arc<ArchiveBucket>);

impl ArchiveMarks {
    /// Writes a mark.
    pub async fn add(&self, mark: impl fmt::Display + Send) -> Result<()> {
        self.add_for(Urgency::Background, mark).await
    }

    /// Writes a mark for which somebody may wait.
    pub async fn add_for(&self, urgency: Urgency, mark: impl fmt::Display + Send) -> Result<()> {
        self.0.begin_write(urgency).await?;
        self.0.put_at_once(&mark.to_string(), vec![""]).await.map(drop)
    }

    /// Deletes marks.
    pub async fn remove(&self, marks: &[impl fmt::Display + Sync]) -> Result<()> {
        self.0.delete(&marks.iter().map(ToString::to_string).collect::<Vec<_>>()).await
    }

    async fn page(&self, folder: &str, start: Option<String>, urgency: Urgency) -> Result<Listing> {
        self.0.list_page(folder, Listing::of_marks(start, MARK_PAGE), urgency).await?.whole()
    }

    /// Returns the first receipts in a folder, or anywhere, that follow those of `after`, and whether there are more.
    pub async fn receipts(
        &self,
        within: Option<Scope>,
        after: Option<Scope>,
        urgency: Urgency,
    ) -> Result<(Vec<Receipt>, bool)> {
        // `0` follows `/` in ASCII.
        let start = |after: Scope| Scope { session: Some(after.session.unwrap_or_default()), ..after };
        let start = after.map(|after| format!("{}0", receipt_folder(start(after))));
        let page = self.page(&within.map_or("left".into(), receipt_folder), start, urgency).await?;
        Ok((page.objects.iter().filter_map(Receipt::parse).collect(), page.is_full))
    }

    /// Returns a page of receipts from two listings, because a single one can omit some.
    pub async fn certain_receipts(
        &self,
        within: Option<Scope>,
        after: Option<Scope>,
        urgency: Urgency,
    ) -> Result<(Vec<Receipt>, bool)> {
        let list = || self.receipts(within, after, urgency);
        let ((mut all, has_more), second) = try_join(list(), list()).await?;
        all.extend(second.0);
        all.sort_by_key(|receipt| (receipt.copy, receipt.written_ms));
        all.dedup();
        Ok((all, has_more || second.1))
    }

    /// Returns about this many receipts of the folders after one up to another, and whether there are more.
    pub async fn receipts_between(
        &self,
        after: Option<Scope>,
        last: Option<Scope>,
        most: usize,
    ) -> Result<(Vec<Receipt>, bool)> {
        let mut all = Vec::<Receipt>::new();
        loop {
            let (page, has_more) =
                self.receipts(None, all.last().map(|last| last.copy.scope()).or(after), Urgency::Background).await?;
            let within = page.partition_point(|receipt| last.is_none_or(|last| receipt.copy.scope() <= last));
            all.extend(&page[..within]);
            let has_more = has_more && within == page.len() && within > 0;
            if !has_more || all.len() > most {
                return Ok((all, has_more));
            }
        }
    }

    /// Returns whether a session was deleted. It asks twice, because one wrong answer would bring it back.
    pub async fn is_deleted(&self, copy: CopyId, urgency: Urgency) -> Result<bool> {
        let path = DeletionMark(copy).to_string();
        let (first, second) = try_join(self.0.exists(&path, urgency), self.0.exists(&path, urgency)).await?;
        Ok(first || second)
    }

    /// Deletes the marks of deletions before a time in the page after a path. Returns where the next page begins.
    pub async fn forget_deletions(&self, before_ms: u64, after: Option<String>) -> Result<Option<String>> {
        let page = self.page("deleted", after, Urgency::Background).await?;
        let old = page.objects.iter().filter(|mark| mark.stored_ms < before_ms);
        self.0.delete(&old.map(|mark| mark.path.clone()).collect::<Vec<_>>()).await?;
        Ok(page.objects.last().filter(|_| page.is_full).map(|last| last.path.clone()))
    }

    /// Returns the removals of a namespace, each in its last state.
    pub async fn removals(&self, namespace: NameHash, urgency: Urgency) -> Result<Vec<RemovalMark>> {
        let folder = format!("removed/{namespace}");
        let mut all: Vec<_> =
            self.0.list_twice(&folder, urgency).await?.iter().rev().filter_map(RemovalMark::parse).collect();
        all.dedup_by_key(|mark| (mark.namespace, mark.cluster, mark.term, mark.removed_ms));
        Ok(all)
    }

    /// Returns the first reminders after one, the earliest first.
    pub async fn reminders(&self, after: Option<Reminder>) -> Result<Vec<Reminder>> {
        let page = self.page("due", after.map(|after| after.to_string()), Urgency::Background).await?;
        Ok(page.objects.iter().filter_map(Reminder::parse).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_keep_their_paths() {
        let copy = CopyId { namespace: NameHash([0x11; 16]), session: NameHash([0x22; 16]), uid: 10 };
        let namespace = "1".repeat(32);
        let session = "2".repeat(32);
        let listed = |mark: &dyn fmt::Display, path: String| {
            assert_eq!(mark.to_string(), path);
            ListedObject { path, bytes: 0, stored_ms: 0 }
        };
        let receipt = Receipt { copy, written_ms: 7, stored_ms: 0 };
        assert_eq!(
            Receipt::parse(&listed(&receipt, format!("left/{namespace}/{session}/000000000000000a-7"))),
            Some(receipt)
        );
        let removal = RemovalMark { namespace: copy.namespace, cluster: 11, term: 2, removed_ms: 7, is_done: true };
        assert_eq!(
            RemovalMark::parse(&listed(&removal, format!("removed/{namespace}/000000000000000b-2-7-done"))),
            Some(removal)
        );
        let reminder = Reminder { due_ms: DAY_MS, folder: copy.scope() };
        let path = format!("due/000000000001/00000000000086400000-{namespace}-{session}");
        assert_eq!(Reminder::parse(&listed(&reminder, path)), Some(reminder));
        listed(&DeletionMark(copy), format!("deleted/{namespace}-{session}-000000000000000a"));
    }
}
