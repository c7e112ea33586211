//! Tests of the threads: many groups at once, a full queue, a disk that fails, and a stop.

use std::sync::Arc;
use std::time::Duration;

use kvkeep_raft::error::Result;
use kvkeep_raft::settings::{MAX_COMMAND_BYTES, MAX_PROPOSALS};
use kvkeep_raft::store::{StoreResult, Visit};
use kvkeep_raft::{
    ErrorKind, GroupHandle, Journal, Keyspace, LocalNetwork, LogStore, MemLog, MemberChange, NoTransport, NodeId,
    Proposed, RaftGroupId, RaftHost, RaftSettings, RocksLog, StoreFault, WriteOp,
};
use kvkeep_waiting::eventually_blocking;
use parking_lot::Mutex;

use crate::sequence::{Sequence, View, block, command};

fn group(n: u64) -> RaftGroupId {
    RaftGroupId::new(n).unwrap()
}

fn start(store: Arc<dyn LogStore<Keyspace>>) -> RaftHost {
    let journal = Arc::new(Journal::open(store, NodeId::ALONE).unwrap());
    RaftHost::start(journal, RaftSettings::new(NodeId::ALONE, Arc::new(|| 5)), Arc::new(NoTransport)).unwrap()
}

fn with_group(host: &RaftHost, id: RaftGroupId) -> (GroupHandle, View) {
    if !host.journal().holds(id).unwrap() {
        host.journal().create(id, &[NodeId::ALONE], &Vec::new()).unwrap();
    }
    let view = View::default();
    (host.open(id, Box::new(Sequence(view.clone()))).unwrap(), view)
}

fn ask(handle: &GroupHandle, id: u64) -> Result<usize> {
    loop {
        match handle.propose(command(id))? {
            Proposed::Queued(pending) => return pending.wait().map(block),
            Proposed::Overloaded { retry_after } => std::thread::sleep(retry_after),
        }
    }
}

#[test]
fn groups_share_syncs_and_come_back_after_a_stop() {
    const GROUPS: u64 = 8;
    const EACH: u64 = 200;
    let dir = tempfile::tempdir().unwrap();
    let host = start(Arc::new(RocksLog::open(dir.path()).unwrap()));
    let handles: Vec<_> = (0..GROUPS).map(|n| with_group(&host, group(n)).0).collect();
    std::thread::scope(|scope| {
        for handle in &handles {
            scope.spawn(move || {
                let pending: Vec<_> =
                    (0..EACH).map(|id| handle.propose(command(id)).unwrap().queued().unwrap()).collect();
                for (at, pending) in pending.into_iter().enumerate() {
                    assert_eq!(block(pending.wait().unwrap()), at);
                }
            });
        }
    });
    let syncs = host.journal().syncs();
    assert!(syncs < GROUPS * EACH / 4, "no sync was shared: {syncs} syncs");
    host.stop().unwrap();
    let refused = handles[0].propose(command(1)).unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Stopped);
    drop(host);

    let host = start(Arc::new(RocksLog::open(dir.path()).unwrap()));
    assert!((0..GROUPS).all(|n| host.journal().holds(group(n)).unwrap()));
    for n in 0..GROUPS {
        let (handle, view) = with_group(&host, group(n));
        // After a clean stop, there is nothing to replay: the state is complete before the first turn.
        assert_eq!(view.lock().len() as u64, EACH);
        assert_eq!(ask(&handle, EACH).unwrap() as u64, EACH);
    }
}

/// A store whose sync waits for a lock.
struct Gate {
    store: MemLog,
    gate: Mutex<()>,
}

impl LogStore<Keyspace> for Gate {
    fn get(&self, table: Keyspace, key: &[u8]) -> StoreResult<Option<Vec<u8>>> {
        self.store.get(table, key)
    }
    fn write(&self, changes: &[WriteOp]) -> StoreResult<()> {
        self.store.write(changes)
    }
    fn sync(&self) -> StoreResult<()> {
        let _open = self.gate.lock();
        self.store.sync()
    }
    fn scan(&self, table: Keyspace, from: &[u8], visit: &mut Visit<'_>) -> StoreResult<()> {
        self.store.scan(table, from, visit)
    }
}

#[test]
fn a_full_queue_is_a_value_and_nothing_is_answered_before_its_sync() {
    let gate = Arc::new(Gate { store: MemLog::new(), gate: Mutex::new(()) });
    let host = start(gate.clone());
    let (handle, view) = with_group(&host, RaftGroupId::ZERO);
    let (other, _) = with_group(&host, group(1));
    ask(&handle, 0).unwrap();
    let closed = gate.gate.lock();
    let mut pending: Vec<_> =
        (1..=MAX_PROPOSALS as u64).map(|id| handle.propose(command(id)).unwrap().queued().unwrap()).collect();
    let full = handle.propose(command(9)).unwrap();
    assert!(matches!(full, Proposed::Overloaded { retry_after } if retry_after > Duration::ZERO), "{full:?}");
    assert!(matches!(other.propose(command(0)).unwrap(), Proposed::Queued(_)), "another group's queue is its own");
    std::thread::sleep(Duration::from_millis(50));
    assert!(pending.iter_mut().all(|p| p.try_take().is_none()), "answered before the sync");
    assert_eq!(view.lock().len(), 1, "applied before the sync");
    drop(closed);
    for p in pending {
        p.wait().unwrap();
    }
    ask(&handle, 9).unwrap();
    let e = handle.propose(vec![0; MAX_COMMAND_BYTES + 1]).unwrap_err();
    assert_eq!((e.kind(), e.is_retryable()), (ErrorKind::InvalidArgument, false));
}

#[test]
fn a_sync_that_fails_ends_every_group_and_nothing_is_acknowledged() {
    let store = Arc::new(MemLog::new());
    let host = start(store.clone());
    let (one, _) = with_group(&host, group(1));
    let (two, _) = with_group(&host, group(2));
    ask(&one, 0).unwrap();
    ask(&two, 0).unwrap();
    store.fail_next(StoreFault::Sync);
    let e = ask(&one, 1).unwrap_err();
    assert_eq!(e.kind(), ErrorKind::Unknown, "{e}");
    // The other group uses the same log.
    let e = eventually_blocking("the group is poisoned", || match ask(&two, 1) {
        Err(e) if e.kind() == ErrorKind::Poisoned => Some(e),
        Err(e) => {
            assert!(matches!(e.kind(), ErrorKind::Unknown | ErrorKind::UnknownGroup), "{e}");
            None
        }
        Ok(_) => panic!("acknowledged on a poisoned log"),
    });
    assert!(!e.is_retryable());
    assert!(!one.leads());
    assert_eq!(host.stop().unwrap_err().kind(), ErrorKind::Poisoned);
    drop(host);

    // After a restart, everything that was acknowledged is there.
    store.cut(0);
    let host = start(store);
    let (one, view) = with_group(&host, group(1));
    ask(&one, 2).unwrap();
    assert_eq!(view.lock().iter().map(|i| i.id).collect::<Vec<_>>(), [0, 2]);
}

#[test]
fn reads_come_after_what_was_acknowledged() {
    let host = start(Arc::new(MemLog::new()));
    let (handle, view) = with_group(&host, RaftGroupId::ZERO);
    // This also works before the first commit of the term.
    handle.read_barrier().unwrap().queued().unwrap().wait().unwrap();
    for id in 0..50 {
        ask(&handle, id).unwrap();
        let applied = handle.read_barrier().unwrap().queued().unwrap().wait().unwrap();
        assert!(applied >= view.lock().last().unwrap().index);
        assert_eq!(view.lock().len() as u64, id + 1);
    }
}

#[test]
fn a_group_is_made_once_and_opened_once() {
    let store = Arc::new(MemLog::new());
    let host = start(store.clone());
    let (_handle, _) = with_group(&host, group(7));
    let machine = || Box::new(Sequence(View::default()));
    let kind = |r: Result<GroupHandle>| r.unwrap_err().kind();
    assert_eq!(kind(host.open(group(7), machine())), ErrorKind::Conflict);
    assert_eq!(kind(host.open(group(8), machine())), ErrorKind::UnknownGroup);
    let again = host.journal().create(group(7), &[NodeId::ALONE], &Vec::new());
    assert_eq!(again.unwrap_err().kind(), ErrorKind::Conflict);
    let stranger = Journal::open(store, NodeId::new(2).unwrap());
    assert_eq!(stranger.err().unwrap().kind(), ErrorKind::Conflict, "a log of another node");
}

/// The same as a test in `cluster`, but with threads: a member joins, its first snapshot is interrupted, and the leader stops.
#[test]
fn a_member_joins_and_the_others_go_on_without_the_leader() {
    let network = LocalNetwork::new();
    let voters = [1, 2].map(|n| NodeId::new(n).unwrap());
    let start = |n: u64| {
        let node = NodeId::new(n).unwrap();
        let journal = Arc::new(Journal::open(Arc::new(MemLog::new()), node).unwrap());
        if voters.contains(&node) {
            journal.create(RaftGroupId::ZERO, &voters, &Vec::new()).unwrap();
        } else {
            journal.join(RaftGroupId::ZERO).unwrap();
        }
        let settings = RaftSettings { max_log_entries: 50, ..RaftSettings::new(node, Arc::new(|| 5)) };
        let host = RaftHost::start(journal, settings, Arc::new(Arc::clone(&network))).unwrap();
        let (handle, view) = with_group(&host, RaftGroupId::ZERO);
        network.connect(&handle);
        (host, handle, view)
    };
    let mut members = vec![start(1), start(2)];
    let mut next = 0;
    // On a busy machine, the leader can change. No acknowledged append may be lost then.
    let mut append = |members: &[(RaftHost, GroupHandle, View)], count: usize| {
        for _ in 0..count {
            next += 1;
            eventually_blocking("an append", || members.iter().find_map(|(_, handle, _)| ask(handle, next).ok()));
        }
    };
    append(&members, 200);
    network.cut_next_snapshot(2);
    members.push(start(3));
    let change = |members: &[(RaftHost, GroupHandle, View)], change: MemberChange| {
        eventually_blocking("a change of members", || {
            let pending = members.iter().map(|(_, handle, _)| handle.change_members(vec![change]).unwrap().queued());
            pending.flatten().find_map(|pending| pending.wait().ok())
        })
    };
    let new = NodeId::new(3).unwrap();
    change(&members, MemberChange::AddLearner(new));
    append(&members, 200);
    eventually_blocking("the new member", || members[2].1.applied() >= members[0].1.applied());
    let changed = change(&members, MemberChange::AddVoter(new)).index;
    // A member that has not applied the change needs a majority of the old members. These are two, so it needs both.
    eventually_blocking("the change everywhere", || members.iter().all(|(_, h, _)| h.applied() >= changed));

    let leader = eventually_blocking("a leader", || members.iter().position(|(_, handle, _)| handle.leads()));
    network.disconnect(members[leader].1.node());
    drop(members.remove(leader));
    append(&members, 20);
    eventually_blocking("the same state", || *members[0].2.lock() == *members[1].2.lock());
    let ids: std::collections::BTreeSet<_> = members[0].2.lock().iter().map(|item| item.id).collect();
    assert_eq!(ids.len(), 420, "an acknowledged append is missing");
}
