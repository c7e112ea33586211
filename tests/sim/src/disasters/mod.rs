//! Conversations on single servers, through crashes, wrong clocks, lost disks and objects, backups, rebuilds and a second cluster.
//! A client must get what [`model`] allows, or an error. Only what was harmed may be reported as lost, and that must be.

mod model;
mod server;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use futures_util::future::try_join_all;
use kvkeep_archive::{ObjectName, PageRequest, Scope, Urgency};
use kvkeep_core::{ErrorKind, MemberId};
use parking_lot::Mutex;

use crate::ports::SimArchive;
use crate::store::StoreFaults;
use crate::world::World;
use model::{Acknowledged, Conversation};
use server::{DataFolder, LoneServer};

const DAY_MS: u64 = 86_400_000;
/// Id, time to live, and whether it has blocks.
const CONVERSATIONS: [(&str, u64, bool); 4] =
    [("a", 0, true), ("b", 0, false), ("c", 30 * DAY_MS, true), ("d", 30 * DAY_MS, false)];
/// A further conversation, which must have left no object in the end.
const SHORT_LIVED: (&str, u64) = ("short", 4000);
const EVENTS: usize = 8;
/// Longest time that a healthy server may need for anything.
const PATIENCE: Duration = Duration::from_secs(40);

/// The result of a check, whose error describes the violated guarantee.
type Checked<T = ()> = Result<T, String>;

/// One simulated run: a server, its archive and its backup, and what was acknowledged to each client.
pub struct Disasters {
    world: Arc<World>,
    archive: Arc<SimArchive>,
    server: LoneServer,
    /// The last backup, and whether the archive had everything in it.
    backup: Option<(DataFolder, bool)>,
    acknowledged: [Mutex<Acknowledged>; CONVERSATIONS.len()],
    last_member: u64,
    had_wrong_clock: bool,
    /// The path of the heartbeat at the last restore of a backup.
    restored_in_term: Option<String>,
    /// A backup was younger than the last heartbeat. Idle sessions that were deleted after it may then be reported as vanished.
    had_young_backup: AtomicBool,
    /// The number of calls with an answer.
    pub calls: Arc<Mutex<usize>>,
}

impl Disasters {
    /// A new server on an empty archive.
    pub fn new(world: &Arc<World>, archive: &Arc<SimArchive>) -> Self {
        let server = LoneServer::start(world, archive, DataFolder::empty(MemberId(1)), 0);
        let (acknowledged, calls) = Default::default();
        Self {
            world: Arc::clone(world),
            archive: Arc::clone(archive),
            server,
            backup: None,
            acknowledged,
            last_member: 1,
            had_wrong_clock: false,
            restored_in_term: None,
            had_young_backup: false.into(),
            calls,
        }
    }

    /// Returns the first violated guarantee.
    pub async fn play(&mut self) -> Checked {
        self.server.create(SHORT_LIVED.0, SHORT_LIVED.1).await.map_err(|error| error.to_string())?;
        self.talk(&self.server, true).await?;
        for _ in 0..EVENTS {
            self.archive.storage.set_faults(StoreFaults::draw(&self.world));
            self.talk(&self.server, true).await?;
            self.world.sleep(self.world.random_ms(0, if self.world.chance(50) { 100 } else { 3000 })).await;
            if self.world.chance(30) || self.backup.is_none() {
                self.world.log(|| "backup".into());
                self.backup = Some((self.server.data(), self.is_archived()));
            } else {
                self.strike().await?;
            }
        }
        self.settle().await?;
        let is_gone = || self.had_wrong_clock || self.paths_of(SHORT_LIVED.0).is_empty();
        self.wait_for("the expired conversation is deleted", is_gone).await?;
        self.rebuild().await;
        self.settle().await
    }

    async fn strike(&mut self) -> Checked {
        let event = self.world.random(100);
        // The model must know whether everything was archived before the disaster.
        self.is_archived();
        match event {
            0..12 => self.restart("crash", self.server.kill().await),
            12..24 => {
                self.acknowledged.iter().for_each(|one| one.lock().is_harmed = true);
                let mut data = self.server.kill().await;
                data.blocks.clear();
                self.restart("lost disk", data);
            }
            24..50 => {
                self.lose_cluster().await;
                self.restored_in_term = self.term();
                self.restart("restore of the backup", self.backup.clone().expect("there is a backup").0);
            }
            50..70 => {
                let had_idle_sessions = self.archive.moves.lock().0 > 0;
                self.rebuild().await;
                if had_idle_sessions && self.world.chance(40) {
                    self.prune(&self.server, false).await;
                }
            }
            70..82 => self.run_second_cluster().await?,
            82..96 => self.lose_objects().await?,
            _ => {
                let is_removed = self.server.remove_namespace().await.is_ok();
                self.world.log(|| format!("the namespace is removed: {is_removed}"));
                self.acknowledged.iter().for_each(|one| one.lock().change(&None, is_removed));
            }
        }
        Ok(())
    }

    fn restart(&mut self, after: &str, data: DataFolder) {
        let error_ms = if self.world.chance(80) {
            0
        } else {
            self.world.pick(&[365 * DAY_MS as i64, -3_600_000]).expect("not empty")
        };
        self.world.log(|| format!("start after a {after}, with a clock that is {error_ms} ms ahead"));
        self.had_wrong_clock |= error_ms != 0;
        self.server = LoneServer::start(&self.world, &self.archive, data, error_ms);
    }

    async fn lose_cluster(&self) {
        self.server.kill().await;
        self.acknowledged.iter().for_each(|one| one.lock().lose_cluster());
        // Its last puts arrive.
        self.world.sleep(Duration::from_secs(1)).await;
    }

    fn new_folder(&mut self) -> DataFolder {
        self.last_member += 1;
        // It would bring back what the next cluster never had, and so cannot delete.
        self.backup.take_if(|(_, was_archived)| !*was_archived);
        DataFolder::empty(MemberId(self.last_member))
    }

    async fn rebuild(&mut self) {
        self.lose_cluster().await;
        let data = self.new_folder();
        self.restart("loss of the cluster", data);
    }

    /// Lets the clients make a few calls, each for its own conversation.
    async fn talk(&self, server: &LoneServer, is_owner: bool) -> Checked {
        let client = |at| async move {
            for _ in 0..self.world.random(4) {
                self.turn(server, at, is_owner).await?;
                self.world.sleep(self.world.random_ms(0, 700)).await;
            }
            Ok(())
        };
        try_join_all((0..CONVERSATIONS.len()).map(client)).await.map(drop)
    }

    async fn read(&self, server: &LoneServer, at: usize, is_owner: bool) -> Checked<kvkeep_core::Result<Conversation>> {
        let id = CONVERSATIONS[at].0;
        let read = server.read(CONVERSATIONS[at].0).await;
        self.world.log(|| format!("read {id} -> {:?}", read.as_ref().map_err(ToString::to_string)));
        let mut acknowledged = self.acknowledged[at].lock();
        let is_allowed = match &read {
            Ok(state) if is_owner => acknowledged.read(state),
            Ok(state) => acknowledged.may_be_archived(state),
            Err(error) => {
                error.kind() != ErrorKind::Corrupt || acknowledged.is_harmed || error.message().contains("diverged")
            }
        };
        *self.calls.lock() += usize::from(read.is_ok());
        if is_allowed { Ok(read) } else { Err(format!("conversation {id} is {read:?}, but was {acknowledged:?}")) }
    }

    async fn turn(&self, server: &LoneServer, at: usize, is_owner: bool) -> Checked {
        let (id, ttl_ms, with_blocks) = CONVERSATIONS[at];
        let Ok(before) = self.read(server, at, is_owner).await? else {
            return Ok(());
        };
        let (result, after) = match (before, self.world.random(100)) {
            (None, _) if !is_owner => return Ok(()),
            (None, _) => (server.create(id, ttl_ms).await, Some(Vec::new())),
            (Some(_), 0..8) => (server.delete(id).await, None),
            (Some(mut ids), 8..16) => {
                ids.truncate(self.world.random(ids.len() as u64) as usize);
                (server.truncate(id, ids.len() as u64).await, Some(ids))
            }
            (Some(mut ids), _) => {
                let first = ids.len();
                ids.extend((0..=self.world.random(3)).map(|_| self.world.random(1 << 31) as u32));
                (server.append(id, &ids, first, with_blocks).await, Some(ids))
            }
        };
        self.world.log(|| format!("change {id} to {after:?} -> {:?}", result.as_ref().map_err(ToString::to_string)));
        if result.is_ok() {
            self.acknowledged[at].lock().change(&after, true);
        }
        Ok(())
    }

    fn term(&self) -> Option<String> {
        self.archive.storage.bucket.lock().objects.keys().rfind(|path| path.starts_with("owner/")).cloned()
    }

    /// Asks the status whether the archive has everything.
    fn is_archived(&self) -> bool {
        let lifecycle = &self.server.lifecycle;
        self.had_young_backup.fetch_or(lifecycle.ownership.is_owner() && self.restored_in_term == self.term(), Relaxed);
        let is_archived =
            lifecycle.ownership.is_owner() && lifecycle.count_sessions() + lifecycle.pending_deletions() == 0;
        if is_archived {
            self.world.log(|| "everything is archived".into());
            self.acknowledged.iter().for_each(|one| one.lock().set_archived());
        }
        is_archived
    }

    async fn wait_for(&self, what: &str, is_true: impl Fn() -> bool) -> Checked {
        let until = self.world.now() + PATIENCE;
        while !is_true() {
            if self.world.now() > until {
                return Err(format!("this does not happen: {what}; {:?}", self.server.lifecycle.problems()));
            }
            self.world.sleep(Duration::from_millis(300)).await;
        }
        Ok(())
    }

    /// Ends all faults, and accepts the reported losses. Afterwards, everything must be readable and archived.
    async fn settle(&self) -> Checked {
        self.archive.storage.set_faults(StoreFaults::default());
        let lifecycle = &self.server.lifecycle;
        let until = self.world.now() + 2 * PATIENCE;
        self.wait_for("the server owns the archive", || lifecycle.ownership.is_owner()).await?;
        while self.world.now() < until {
            let mut is_readable = true;
            for (at, (id, ..)) in CONVERSATIONS.into_iter().enumerate() {
                let Err(error) = self.read(&self.server, at, true).await? else {
                    self.accept_harmless_losses(at).await;
                    continue;
                };
                is_readable = false;
                if error.kind() == ErrorKind::Corrupt || self.acknowledged[at].lock().is_harmed {
                    self.acknowledged[at].lock().accept_loss();
                    let accepted =
                        lifecycle.operator.accept_losses(Some(self.server.name(id).id), self.archive.deadline()).await;
                    self.world.log(|| format!("accept the loss of {id} -> {:?}", accepted.err()));
                }
            }
            if is_readable && self.is_archived() && lifecycle.receipt_counter.lost() == 0 {
                return Ok(());
            }
            if is_readable && self.had_young_backup.load(Relaxed) && lifecycle.receipt_counter.vanished() > 0 {
                let _ = lifecycle.operator.accept_losses(None, self.archive.deadline()).await;
            }
            self.world.sleep(Duration::from_secs(1)).await;
        }
        Err(format!("the server does not settle: {:?} {:?}", lifecycle.problems(), lifecycle.session_problems()))
    }

    /// Accepts what must not change a readable conversation: the damage of its branches, and a report that a backup has brought back.
    async fn accept_harmless_losses(&self, at: usize) {
        let lifecycle = &self.server.lifecycle;
        let id = CONVERSATIONS[at].0;
        let name = self.server.name(id);
        let is_harmed = self.acknowledged[at].lock().is_harmed;
        let mut ids = kvkeep_lifecycle::branches::ids(&lifecycle.ports.log.table(), &name);
        ids.extend(lifecycle.receipt_counter.lost_folders().contains(&self.folder_of(id)).then_some(name.id));
        for id in ids.into_iter().filter(|_| is_harmed) {
            let _ = lifecycle.operator.accept_losses(Some(id), self.archive.deadline()).await;
        }
    }

    fn folder_of(&self, id: &str) -> Scope {
        self.server.lifecycle.ports.place(&self.server.name(id)).expect("the namespace exists").folder
    }

    /// Returns the paths of the receipts and the objects of a conversation.
    fn paths_of(&self, id: &str) -> Vec<String> {
        let folder = format!("/{}/", self.folder_of(id).session.unwrap_or_default());
        self.archive.storage.bucket.lock().objects.keys().filter(|path| path.contains(&folder)).cloned().collect()
    }

    async fn prune(&self, server: &LoneServer, delete_idle: bool) {
        let _ = server.lifecycle.ownership.wait(self.archive.deadline()).await;
        for (id, ..) in CONVERSATIONS {
            let uids = self.paths_of(id).iter().filter_map(|path| Some(ObjectName::parse(path)?.copy.uid)).collect();
            let pruned = server.lifecycle.operator.prune(self.folder_of(id), &uids, delete_idle).await;
            self.world.log(|| format!("prune {id} -> {:?}", pruned.map(|(objects, kept)| (objects.len(), kept))));
        }
    }

    async fn run_second_cluster(&mut self) -> Checked {
        self.settle().await?;
        // A heartbeat that still stalls would let it take over.
        self.server.lifecycle.ownership.take_over(self.archive.deadline()).await.map_err(|error| error.to_string())?;
        self.world.log(|| "a second cluster starts".into());
        let data = self.new_folder();
        let second = LoneServer::start(&self.world, &self.archive, data, 0);
        for _ in 0..2 {
            self.talk(&second, false).await?;
            self.talk(&self.server, true).await?;
        }
        self.prune(&second, true).await;
        self.wait_for("the second cluster warns", || {
            second.lifecycle.problems().concat().contains("another cluster owns")
        })
        .await?;
        if self.world.chance(50) {
            second.kill().await;
            return Ok(());
        }
        self.settle().await?;
        self.world.log(|| "the second cluster takes over".into());
        second.lifecycle.ownership.take_over(self.archive.deadline()).await.map_err(|error| error.to_string())?;
        let former = std::mem::replace(&mut self.server, second);
        self.talk(&former, false).await?;
        self.talk(&self.server, true).await?;
        former.kill().await;
        Ok(())
    }

    /// Removes the last object of an idle conversation, all of them, or also its receipt. `fsck` must notice it.
    async fn lose_objects(&mut self) -> Checked {
        self.settle().await?;
        let at = self.world.random(CONVERSATIONS.len() as u64) as usize;
        let lifecycle = &self.server.lifecycle;
        let id = CONVERSATIONS[at].0;
        let extent = self.world.random(3);
        // An archived copy could not tell when a session with a stamp from the future expires, so such a session stays.
        let stored = lifecycle.ports.stored(&self.server.name(id));
        let stays = stored.is_some_and(|session| session.expires_only_here(lifecycle.ports.host.steady_ms()));
        if stays || self.acknowledged[at].lock().may_be_deleted() {
            return Ok(());
        }
        self.wait_for("the conversation leaves", || lifecycle.ports.stored(&self.server.name(id)).is_none()).await?;
        // By then, the receipts of former owners are counted, and requests that have stalled are over.
        self.world.sleep(Duration::from_secs(if extent == 2 { 12 } else { 1 })).await;
        let (receipts, mut paths): (Vec<_>, Vec<_>) =
            self.paths_of(id).into_iter().partition(|path| path.starts_with("left/"));
        let [receipt] = &receipts[..] else { return Ok(()) };
        let Some(last) = paths.iter().filter_map(|path| ObjectName::parse(path)).max_by_key(|name| name.written_ms)
        else {
            return Ok(());
        };
        paths.retain(|path| {
            extent > 0
                || ObjectName::parse(path)
                    .is_some_and(|name| name == last || path.contains(receipt.rsplit('/').next().unwrap_or_default()))
        });
        paths.extend((extent == 2).then(|| receipt.clone()));
        self.world.log(|| format!("the storage loses objects of {id}: {paths:?}"));
        self.archive.storage.bucket.lock().objects.retain(|path, _| !paths.contains(path));
        self.acknowledged[at].lock().is_harmed = true;
        // The answers to earlier requests arrive.
        self.world.sleep(Duration::from_millis(50)).await;
        let fsck = async {
            let page = lifecycle
                .ports
                .archive
                .read_page(PageRequest {
                    namespace: None,
                    after: None,
                    objects: usize::MAX,
                    urgency: Urgency::Operator,
                })
                .await?;
            lifecycle.scan.find_lost(&page, None).await?;
            lifecycle.receipt_counter.count().await
        };
        fsck.await.map_err(|error| error.to_string())?;
        if lifecycle.receipt_counter.lost() == 0 {
            return Err(format!("fsck does not notice the loss of conversation {id}"));
        }
        if extent == 2 {
            // Nothing names it any more, so it counts as new, or as the state in the backup.
            self.acknowledged[at].lock().accept_loss();
            self.backup = None;
            lifecycle.operator.accept_losses(None, self.archive.deadline()).await.map_err(|error| error.to_string())?;
        }
        Ok(())
    }
}
