//! Decides which cluster may write to the archive.
//!
//! Two clusters that write to one archive would replace and delete each other's copies. Only one is therefore the
//! *owner*, which holds a lease by rewriting a heartbeat object once in each interval, or *beat*. Another cluster takes
//! over by creating the heartbeat of the next *term*.
//!
//! ```text
//! another owns it ── no heartbeat for 3 beats ─────────────────────────────────> next term ─────────────> owner
//!        └────────── its heartbeat changes twice ──> reader ── an operator ──> next term ── 2 beats ──> owner
//! ```
//! A cluster recognizes its heartbeat by numbers in its own log. One that continues from a backup therefore takes over like any other.
//! A lapse is measured on the monotonic clock of the waiting leader, so no wall clock matters.
//!
//! A wrong clock must not expire sessions early, so the heartbeat also serves to compare the node's clock with the
//! storage's.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kvkeep_archive::{ArchivedSession, Heartbeat, Precaution, Scope};
use kvkeep_core::{Error, ErrorKind, Result};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::log_records::{LogTime, SingleRecord, update};
use crate::ports::Ports;

/// By default, the time between two beats is twice `archive.list_interval_ms`, within these limits. A takeover then fits into a call's deadline.
const MIN_BEAT: Duration = Duration::from_millis(400);
const MAX_BEAT: Duration = Duration::from_secs(2);
/// Longest time between two beats that an owner can announce.
const MAX_ANNOUNCED: Duration = Duration::from_secs(60);
/// Longest time that work without a deadline waits for a takeover.
pub(crate) const MAX_TAKEOVER: Duration = Duration::from_secs(60);
/// A heartbeat has lapsed after this many beats without a change.
const LAPSE_BEATS: u32 = 3;
/// A node writes for this many beats after it has seen that its cluster is the owner, so one that takes over from a living owner waits as long.
const PERMIT_BEATS: u32 = 2;
/// One change of a heartbeat can be the last put of a lost cluster.
const SIGNS_OF_LIFE: u32 = 2;
/// The version from which all nodes respect an owner, keep marks, and read objects of version 2.
const OWNER_VERSION: u32 = 5;
/// The node's clock counts as right within this distance from the storage's, in milliseconds.
const CLOCK_TOLERANCE_MS: u64 = 60_000;

/// What a cluster may do with its archive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ArchiveRole {
    /// Nobody owns it yet, usually because a node has an older release. Uploads and deletions work as in that release.
    Unowned,
    /// The cluster owns the archive, and may read, write and delete.
    Owner,
    /// It reads, and takes over unless the owner shows signs of life.
    Waiting,
    /// It only reads.
    Reader,
}

impl ArchiveRole {
    pub(crate) fn writes(self) -> bool {
        matches!(self, Self::Unowned | Self::Owner)
    }
}

/// What the cluster remembers of its ownership. [`Heartbeat`] describes the first fields.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct OwnerRecord {
    pub term: u64,
    pub claim: u64,
    count: u64,
    nonce: u64,
    stored_ms: u64,
    /// A random number that all backups of the cluster share.
    pub cluster: u64,
    /// When the cluster last took over. A session that has not changed since can have been continued by another one.
    taken_ms: u64,
    /// The cluster's term before its last takeover.
    former_term: u64,
    /// Since this time of the log, the cluster has taken over only from its own later self.
    sole_since_ms: u64,
    is_taking_over: bool,
    /// For how long the former owner may still write, in milliseconds.
    former_permit_ms: u64,
    /// Another owner was seen alive, so its silence is a pause and not a loss.
    has_rival: bool,
    lacks_conditional_writes: bool,
}

impl SingleRecord for OwnerRecord {
    const ID: &str = "owner";
}

impl OwnerRecord {
    fn has_term_of(&self, beat: &Heartbeat) -> bool {
        (beat.term, beat.claim) == (self.term, self.claim)
    }

    /// Returns whether the cluster has owned the archive before its last or its next takeover.
    pub fn was_owner(&self, is_alone: bool) -> bool {
        self.cluster != self.claim || (self.term > 0 && !self.is_taking_over && !is_alone)
    }

    /// Returns whether a term lies between the cluster's former ownership and its last or its next takeover.
    pub fn has_missed(&self, term: u64, is_alone: bool) -> bool {
        match is_alone || self.is_taking_over {
            true => self.former_term > 0 && (self.former_term + 1..self.term).contains(&term),
            false => self.term > 0 && term > self.term,
        }
    }

    fn has_written(&self, beat: &Heartbeat) -> bool {
        self.has_term_of(beat) && (beat.count < self.count || beat.nonce == self.nonce)
    }

    fn role(&self, newest: Option<&Heartbeat>) -> ArchiveRole {
        match newest.map(|beat| self.has_written(beat)) {
            None => ArchiveRole::Unowned,
            Some(true) if !self.is_taking_over => ArchiveRole::Owner,
            Some(false) if self.has_rival => ArchiveRole::Reader,
            Some(_) => ArchiveRole::Waiting,
        }
    }
}

#[derive(Default)]
struct OwnerWatch {
    /// The role, and the start of the requests that have shown it.
    role: Option<(ArchiveRole, Instant)>,
    taken_ms: u64,
    /// This node has seen a time in which its cluster could not write.
    has_waited: bool,
    /// The newest heartbeat, and when it was first seen.
    newest: Option<(Heartbeat, Instant)>,
    /// Since when every read has returned the newest heartbeat.
    silent_since: Option<Instant>,
    /// How often the heartbeat of another owner has changed.
    signs_of_life: u32,
    /// Since when the heartbeat is this cluster's.
    own_since: Option<Instant>,
    /// How long the last round without a failure has taken.
    round_time: Duration,
    /// When this node last advanced the count. `None`: the next beat does.
    counted: Option<Instant>,
    /// The folders whose tombstones have begun or ended since this node last advanced the count.
    uncounted: BTreeSet<Scope>,
    /// How far the node's clock was from the storage's at the last new heartbeat, in milliseconds.
    skew_ms: u64,
}

/// Follows the archive's heartbeat, renews or claims the ownership, and tells this node whether it may write.
pub struct Ownership {
    ports: Ports,
    started: Instant,
    watch: Mutex<OwnerWatch>,
    /// Held during a round.
    turn: tokio::sync::Mutex<()>,
}

impl Ownership {
    pub(crate) fn new(ports: &Ports) -> Arc<Self> {
        Arc::new(Self {
            ports: ports.clone(),
            started: ports.runtime().now(),
            watch: Mutex::default(),
            turn: Default::default(),
        })
    }

    pub(crate) fn beat(&self) -> Duration {
        match self.ports.config().heartbeat_ms {
            0 => (2 * self.ports.config().list_interval()).clamp(MIN_BEAT, MAX_BEAT),
            ms => Duration::from_millis(ms.into()).max(MIN_BEAT),
        }
    }

    /// Returns the role. `None`: the archive was not read since the start of this node.
    pub fn role(&self) -> Option<ArchiveRole> {
        self.watch.lock().role.map(|(role, _)| role)
    }

    /// Returns whether the cluster owns the archive.
    pub fn is_owner(&self) -> bool {
        self.role() == Some(ArchiveRole::Owner)
    }

    /// Returns since when nobody else has written, which changes with every takeover. `None`: another cluster may be writing.
    pub(crate) fn alone_since_ms(&self) -> Option<u64> {
        if let OwnerWatch { role: Some((role, _)), taken_ms, .. } = *self.watch.lock() {
            return role.writes().then_some(taken_ms);
        }
        let record = OwnerRecord::read(&self.ports);
        (!record.has_rival && !record.is_taking_over).then_some(record.taken_ms)
    }

    /// Returns whether an unverified session that entered the cluster at this time precedes the last or the next
    /// takeover.
    pub(crate) fn precedes_takeover(&self, entered_ms: u64) -> bool {
        let has_waited = self.watch.lock().has_waited;
        has_waited || entered_ms < LogTime::TAKEOVER.get(&self.ports)
    }

    /// Returns whether no other cluster has had the archive since a change. All later states of its session then descend from it.
    pub(crate) fn is_sole_owner_since(&self, changed_ms: u64) -> bool {
        let record = OwnerRecord::read(&self.ports);
        self.watch.lock().newest.is_some_and(|(beat, _)| record.has_term_of(&beat))
            && changed_ms >= record.sole_since_ms
    }

    /// Returns the role, and reads it again if it is older than this.
    async fn role_within(&self, age: Duration) -> Result<ArchiveRole> {
        let asked = self.ports.runtime().now();
        let recent = || self.watch.lock().role.filter(|(_, at)| asked.saturating_duration_since(*at) < age);
        if let Some((role, _)) = recent() {
            return Ok(role);
        }
        let _turn = self.turn.lock().await;
        let result = if recent().is_none() { self.round_in_turn().await } else { Ok(()) };
        recent().map(|(role, _)| role).ok_or_else(|| result.err().unwrap_or_else(not_owner))
    }

    /// Returns the role, and reads it if it is not known.
    pub(crate) async fn known(&self) -> Result<ArchiveRole> {
        self.role_within(Duration::MAX).await
    }

    /// Fails unless this node may write to the archive at this moment.
    pub(crate) async fn check(&self) -> Result<()> {
        let role = self.role_within(PERMIT_BEATS * self.beat()).await?;
        // The next beat reveals every backup from before this write.
        self.watch.lock().counted = None;
        if role.writes() { Ok(()) } else { Err(not_owner()) }
    }

    /// Notes that the tombstone of a folder has begun or ended.
    pub(crate) fn note_tombstone(&self, folder: Scope) {
        if self.is_owner() && self.ports.log.leads() {
            self.watch.lock().uncounted.insert(folder);
        }
    }

    /// Fails unless this node may upload to a folder. A restored backup with a tombstone for that folder would delete
    /// the upload, unless the heartbeat's count reveals that it is a backup.
    pub(crate) async fn check_upload(&self, folder: Scope) -> Result<()> {
        let is_uncounted =
            || [folder, folder.of_namespace()].iter().any(|folder| self.watch.lock().uncounted.contains(folder));
        if self.ports.log.leads() && is_uncounted() {
            let _turn = self.turn.lock().await;
            if is_uncounted() {
                self.watch.lock().counted = None;
                self.round_in_turn().await?;
            }
        }
        self.check().await
    }

    /// Returns whether the cluster continues from a backup, and is about to take over.
    pub(crate) fn returns_to_ownership(&self) -> bool {
        self.role() == Some(ArchiveRole::Waiting) && OwnerRecord::read(&self.ports).term > 0
    }

    /// Waits until a takeover has ended.
    ///
    /// # Errors
    /// `Unavailable` if another cluster owns the archive; `Throttled` at the deadline.
    pub async fn wait(&self, deadline: Instant) -> Result<()> {
        let runtime = self.ports.runtime();
        let pause = self.beat() / 8;
        // While the archive does not answer, what the cluster remembers counts.
        runtime.timeout(MAX_BEAT.min(runtime.until(deadline) / 2), self.known()).await;
        while self.alone_since_ms().is_none() {
            if self.role() != Some(ArchiveRole::Waiting) {
                return Err(not_owner());
            }
            if runtime.until(deadline) < 2 * pause {
                return Err(Error::new(
                    ErrorKind::Throttled,
                    "this cluster is about to take over the archive; try again",
                )
                .retry_after(pause));
            }
            runtime.sleep(pause).await;
        }
        Ok(())
    }

    /// Reads the heartbeat. The leader then writes the next one, or takes over.
    pub(crate) async fn round(&self) -> Result<()> {
        let _turn = self.turn.lock().await;
        self.round_in_turn().await
    }

    async fn round_in_turn(&self) -> Result<()> {
        let began = self.ports.runtime().now();
        let (mut newest, mut record) = self.read().await?;
        let is_first = self.role().is_none() || newest.is_none();
        if !is_first {
            self.set_role(newest, &record, began);
        }
        let led = if self.ports.log.leads() { self.lead(newest, &record).await } else { Ok(()) };
        // No upload may precede the first beat, by which a later restore of a backup is recognized.
        if is_first {
            (newest, record) = self.read().await?;
            self.set_role(newest, &record, began);
        }
        led.map(|()| self.watch.lock().round_time = self.ports.runtime().since(began))
    }

    async fn read(&self) -> Result<(Option<Heartbeat>, OwnerRecord)> {
        let term = self.watch.lock().newest.map(|(beat, _)| beat.term);
        let newest =
            self.ports.archive.heartbeats.newest(term).await.inspect_err(|_| self.watch.lock().silent_since = None)?;
        // The order matters: the record is never older than a heartbeat of this cluster.
        self.ports.log.barrier().await?;
        let record = OwnerRecord::read(&self.ports);
        let now = self.ports.runtime().now();
        let mut watch = self.watch.lock();
        let is_own = newest.is_some_and(|beat| record.has_written(&beat));
        let before = watch.newest.map(|(beat, _)| beat);
        if newest != before {
            if let Some((new, old)) = newest.zip(before) {
                watch.signs_of_life += u32::from(new.beat != old.beat);
                watch.skew_ms = new.stored_ms.abs_diff(self.ports.host.steady_ms());
            }
            watch.newest = newest.map(|beat| (beat, now));
            watch.silent_since = None;
        }
        watch.silent_since.get_or_insert(now);
        watch.own_since = watch.own_since.or(Some(now)).filter(|_| is_own);
        watch.signs_of_life *= u32::from(!is_own);
        Ok((newest, record))
    }

    fn set_role(&self, newest: Option<Heartbeat>, record: &OwnerRecord, began: Instant) {
        let role = if self.ports.runtime().omits(Precaution::OneOwner) {
            ArchiveRole::Owner
        } else {
            record.role(newest.as_ref())
        };
        let mut watch = self.watch.lock();
        self.ports.archive.bucket.set_read_only(!role.writes() && watch.own_since.is_none());
        watch.taken_ms = record.taken_ms;
        watch.has_waited |= !role.writes();
        if watch.role.replace((role, began)).is_none_or(|(before, _)| before != role) {
            match role {
                ArchiveRole::Reader => tracing::error!("another cluster owns the archive, so this one only reads it"),
                ArchiveRole::Waiting => {
                    tracing::info!("this cluster takes over the archive unless its owner shows signs of life")
                }
                ArchiveRole::Owner => tracing::info!(term = record.term, "this cluster owns the archive"),
                ArchiveRole::Unowned => {}
            }
        }
    }

    async fn lead(&self, newest: Option<Heartbeat>, record: &OwnerRecord) -> Result<()> {
        let runtime = self.ports.runtime();
        let Some(newest) = newest else { return self.claim(None, 0).await };
        let OwnerWatch { silent_since, signs_of_life, counted, .. } = *self.watch.lock();
        if record.has_written(&newest) {
            let is_due = counted.is_none_or(|at| runtime.since(at) >= self.ports.config().list_interval());
            let uncounted = if is_due { self.watch.lock().uncounted.clone() } else { BTreeSet::new() };
            let count = |new: &mut OwnerRecord| {
                if is_due && new == record {
                    new.count += 1;
                    new.nonce = runtime.random();
                    new.stored_ms = newest.stored_ms;
                }
            };
            // A log that cannot be written must not end the ownership.
            let new = update(&self.ports, count).await;
            let current = new.as_ref().ok().filter(|new| new.claim == record.claim).unwrap_or(record);
            self.ports.archive.heartbeats.write(self.heartbeat(current)).await?;
            if new?.count > record.count {
                let mut watch = self.watch.lock();
                watch.counted = Some(runtime.now());
                watch.uncounted.retain(|folder| !uncounted.contains(folder));
            }
            return Ok(());
        }
        let lapse = LAPSE_BEATS * Duration::from_millis(newest.interval_ms).min(MAX_ANNOUNCED).max(self.beat());
        if record.has_rival {
            Ok(())
        } else if signs_of_life >= SIGNS_OF_LIFE {
            update(&self.ports, |new: &mut OwnerRecord| new.has_rival |= new == record).await.map(drop)
        } else if silent_since.is_some_and(|since| runtime.since(since) >= lapse) {
            self.claim(Some(newest), 0).await
        } else {
            Ok(())
        }
    }

    fn heartbeat(&self, &OwnerRecord { term, claim, count, nonce, .. }: &OwnerRecord) -> Heartbeat {
        // A slow storage must not look like a lapse. Shorter rounds fit into the beats that it allows.
        let slow_round = Some(self.watch.lock().round_time).filter(|time| *time > self.beat());
        let beat = self.ports.runtime().random();
        let interval_ms = slow_round.unwrap_or(self.beat()).as_millis() as u64;
        Heartbeat { term, claim, count, nonce, beat, interval_ms, stored_ms: 0 }
    }

    /// Begins the term after that of a heartbeat, unless another cluster is faster.
    async fn claim(&self, former: Option<Heartbeat>, former_permit_ms: u64) -> Result<()> {
        let ports = &self.ports;
        let term = former.map_or(1, |former| former.term.saturating_add(1));
        if OwnerRecord::read(ports).term == 0 {
            ports.log.check_commands(OWNER_VERSION)?;
        }
        ports
            .archive
            .check_unlocked(None)
            .or_else(|error| if ports.archive.has_keys() { Ok(()) } else { Err(error) })?;
        ports.check_idle_mark().await?;
        let now_ms = LogTime::TAKEOVER.set(ports).await?;
        let begin = |record: &mut OwnerRecord| {
            // An attempt that seemed to fail may still arrive.
            if record.term != term || record.count > 0 {
                if !former.is_some_and(|former| record.has_term_of(&former)) {
                    record.sole_since_ms = now_ms + 1;
                }
                if !record.is_taking_over {
                    record.former_term = record.term;
                }
                record.term = term;
                record.claim = ports.new_uid();
                record.count = 0;
            }
            record.cluster = if record.cluster == 0 { record.claim } else { record.cluster };
            record.is_taking_over = former.is_some();
            record.has_rival = false;
            record.former_permit_ms = former_permit_ms;
        };
        let first = self.heartbeat(&update(ports, begin).await?);
        let is_created = ports.archive.heartbeats.create(first).await?;
        let is_overwritten = is_created && ports.archive.heartbeats.create(first).await?;
        let began = ports.runtime().now();
        let (newest, record) = self.read().await?;
        if is_created {
            let learn = |record: &mut OwnerRecord| {
                record.lacks_conditional_writes = is_overwritten;
                // Without a time of the storage, nothing would expire after a start at which it cannot be reached.
                record.stored_ms = newest.map_or(record.stored_ms, |beat| beat.stored_ms);
            };
            update(ports, learn).await?;
        }
        self.set_role(newest, &record, began);
        Ok(())
    }

    /// Takes the archive from its owner, even a living one.
    ///
    /// # Errors
    /// As [`Self::wait`]; errors of requests.
    pub async fn take_over(&self, deadline: Instant) -> Result<()> {
        let turn = self.turn.lock().await;
        let (newest, record) = self.read().await?;
        if !newest.is_some_and(|beat| record.has_written(&beat)) {
            self.claim(
                newest,
                newest
                    .map_or(0, |beat| u64::from(PERMIT_BEATS) * beat.interval_ms.min(MAX_ANNOUNCED.as_millis() as u64)),
            )
            .await?;
        }
        drop(turn);
        self.wait(deadline).await
    }

    /// Returns whether the former owner has had the time to stop, so that only [`Self::finish_takeover`] remains.
    pub(crate) fn can_finish_takeover(&self) -> bool {
        let record = OwnerRecord::read(&self.ports);
        let own_since = self.watch.lock().own_since;
        own_since
            .is_some_and(|since| self.ports.runtime().since(since) >= Duration::from_millis(record.former_permit_ms))
            && record.is_taking_over
    }

    pub(crate) async fn finish_takeover(&self) -> Result<()> {
        let now_ms = LogTime::TAKEOVER.set(&self.ports).await?;
        let finish = |record: &mut OwnerRecord| {
            if std::mem::take(&mut record.is_taking_over) {
                record.taken_ms = now_ms.max(record.taken_ms) + 1;
            }
        };
        update(&self.ports, finish).await?;
        self.round().await
    }

    /// Returns a time that has passed on the storage's clock.
    pub(crate) fn storage_ms(&self) -> Option<u64> {
        let newest = self.watch.lock().newest.map(|(beat, seen)| (beat.stored_ms, seen));
        let (stored_ms, seen) = newest.unwrap_or_else(|| (OwnerRecord::read(&self.ports).stored_ms, self.started));
        (stored_ms > 0).then(|| stored_ms + self.ports.runtime().since(seen).as_millis() as u64)
    }

    /// Returns a time that has passed on the clocks of both the node and the storage. Only by this time does anything expire.
    pub fn passed_ms(&self) -> u64 {
        let storage_ms = self
            .storage_ms()
            .or(self.role().is_none().then_some(0))
            .filter(|_| !self.ports.runtime().omits(Precaution::SecondClock));
        self.ports.host.trusted_ms().min(storage_ms.map_or(u64::MAX, |ms| ms + CLOCK_TOLERANCE_MS))
    }

    /// Returns whether the time to live of an archived session has ended.
    pub fn has_expired(&self, session: &ArchivedSession) -> bool {
        session.expires_ms().is_some_and(|ms| ms <= self.passed_ms())
    }

    /// Returns whether copies may be deleted or reduced because of their age. A folder can have the node's own clock, and a new node
    /// has no recorded time that would reveal a wrong one, so it waits for the grace time.
    pub(crate) fn may_delete_by_age(&self) -> bool {
        self.ports.host.has_clock_record() || self.ports.runtime().since(self.started) >= self.ports.config().grace()
    }

    pub(crate) fn problems(&self) -> Vec<String> {
        let is_reader = self.role() == Some(ArchiveRole::Reader);
        let skew_ms = self.watch.lock().skew_ms;
        let reader = "another cluster owns the archive, so nothing is uploaded, and archived sessions cannot be changed: give this \
                      cluster a path of its own, or run `kvkeep archive take-over`";
        let unconditional = "the storage has no conditional writes, so two clusters that start at the same moment can both write for a \
                             few seconds: make sure that only one uses this path";
        let clock = || {
            format!(
                "the clocks of this node and of the storage differ by {} minutes, and sessions expire by the earlier one: correct it",
                skew_ms / 60_000
            )
        };
        let is_unconditional = OwnerRecord::read(&self.ports).lacks_conditional_writes;
        let all = [
            is_reader.then(|| reader.into()),
            is_unconditional.then(|| unconditional.into()),
            (skew_ms > 5 * CLOCK_TOLERANCE_MS).then(clock),
        ];
        all.into_iter().flatten().collect()
    }
}

pub(crate) fn not_owner() -> Error {
    let message =
        "another cluster owns the archive, so this one cannot change what is in it: see `kvkeep archive status`";
    Error::new(ErrorKind::Unavailable, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_log_that_has_led_to_a_heartbeat_owns_the_archive() {
        use ArchiveRole::*;
        let record = OwnerRecord { term: 2, claim: 7, count: 5, nonce: 9, ..Default::default() };
        let own = Heartbeat { term: 2, claim: 7, count: 5, nonce: 9, ..Default::default() };
        for (what, beat, role) in [
            ("its own", own, Owner),
            ("one that arrives late", Heartbeat { count: 4, nonce: 1, ..own }, Owner),
            ("one after its backup", Heartbeat { count: 6, nonce: 1, ..own }, Waiting),
            ("that of a running clone", Heartbeat { nonce: 1, ..own }, Waiting),
            ("that of a faster claim", Heartbeat { claim: 8, count: 0, ..own }, Waiting),
            ("that of a takeover", Heartbeat { term: 3, ..own }, Waiting),
        ] {
            assert_eq!(record.role(Some(&beat)), role, "{what}");
        }
    }
}
