//! The traps of embedding raft, each with a test that fails if the code falls into it. Trap 7 has no test here: raft
//! must be informed of messages that were not delivered (see `RaftTransport`). `settings.rs` tests the defaults that belong
//! to traps 10 and 11.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use raft::eraftpb::{
    ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, Entry, Message, MessageType, Snapshot,
    SnapshotMetadata,
};
use raft::{StateRole, Storage as _};

use super::*;
use crate::engine::MultiRaft;
use crate::format::snapshot::PieceWriter;
use crate::format::{hard_state_key, records};
use crate::ids::NodeId;
use crate::machine::StateMachineError;
use crate::settings::MAX_MESSAGES;
use crate::store::{Keyspace, LogStore, MemLog, StoreFault};
use crate::transport::{NoTransport, SnapshotSink};

mod test_node;

use test_node::{AppliedCommands, Commands, G, KeepCommands, TestNode, entry_of};

/// Trap 1: leaving a joint configuration is a change of members without data, and the first entry of a leader has no data
/// either.
#[test]
fn a_joint_configuration_is_left() {
    let mut rig = TestNode::new(&[1]);
    rig.settle();
    let mut add = ConfChangeSingle { node_id: 2, ..ConfChangeSingle::default() };
    add.set_change_type(ConfChangeType::AddLearnerNode);
    let mut change = ConfChangeV2 { changes: vec![add], ..ConfChangeV2::default() };
    change.set_transition(ConfChangeTransition::Implicit);
    rig.group().node.propose_conf_change(Vec::new(), change).unwrap();
    rig.propose(b"x");
    rig.settle();
    let members = rig.group().node.store().applied().members.clone();
    assert!(members.voters_outgoing.is_empty() && !members.auto_leave, "still joint: {members:?}");
    assert_eq!((&members.voters[..], &members.learners[..]), (&[1][..], &[2][..]));
    // The same members are there after a restart.
    let mut rig = rig.again();
    assert_eq!(rig.group().node.store().initial_state().unwrap().conf_state, members);
}

/// The state after these commands, as node 2 would send it.
fn snapshot_of(commands: &[&[u8]]) -> (SnapshotMetadata, Vec<Vec<u8>>, Commands) {
    let mut leader = TestNode::new(&[1]);
    for command in commands {
        leader.propose(command);
        leader.settle();
    }
    let (mut writer, mut pieces, mut meta) = (PieceWriter::default(), Vec::new(), SnapshotMetadata::default());
    state::read_state(&*leader.store, G, &mut |applied, pair| {
        if let Some((key, value)) = pair {
            return writer.add(key, value);
        }
        meta = state::metadata(applied);
        meta.mut_conf_state().voters = vec![1, 2];
        let snapshot = Some(Snapshot { data: Vec::new(), metadata: Some(meta.clone()) });
        let mut message = Message { from: 2, to: 1, term: 3, snapshot, ..Message::default() };
        message.set_msg_type(MessageType::MsgSnapshot);
        pieces.push(writer.first(applied.clock_ms, &message));
        Ok(())
    })
    .unwrap();
    pieces.extend([writer.end(), writer.end()]);
    let seen = leader.seen.lock().clone();
    (meta, pieces, seen)
}

fn receive(node: &TestNode, pieces: &[Vec<u8>]) -> Result<()> {
    let mut receiver = Box::new(node.handle.receive_snapshot()?);
    pieces.iter().try_for_each(|piece| receiver.write(piece))?;
    receiver.finish()
}

fn follower_with_one_command() -> TestNode {
    let mut rig = TestNode::new(&[1, 2]);
    rig.append(2, (1, 1), vec![entry_of(2, 2, b"mine")], 2);
    rig.settle();
    rig.journal.sync().unwrap();
    assert_eq!(rig.seen.lock().len(), 1);
    rig
}

/// Trap 2: a snapshot counts as applied only after it is persisted. Until then, some calls make raft panic. Here, the state
/// machine must have read it too. Everything that happens to the group meanwhile waits.
#[test]
fn a_snapshot_is_applied_when_it_is_durable_and_read() {
    let (meta, pieces, theirs) = snapshot_of(&[b"a", b"b", b"c"]);
    let mut rig = follower_with_one_command();
    receive(&rig, &pieces).unwrap();
    let task = rig.turn().expect("a snapshot to write");
    assert!(task.sync);
    rig.persist(Some(task));
    assert_eq!(receive(&rig, &pieces).unwrap_err().kind(), ErrorKind::Conflict, "the area is in use");
    // Raft would panic now if there were an election, or if an entry were applied.
    rig.append(3, (meta.index, meta.term), vec![entry_of(3, meta.index + 1, b"next")], meta.index + 1);
    (0..50).for_each(|_| rig.engine.tick());
    rig.settle();
    assert_eq!(rig.group().node.raft.state, StateRole::Follower);
    assert!(rig.group().node.raft.raft_log.applied < meta.index);
    assert_eq!(rig.seen.lock().len(), 1);

    assert_eq!(rig.run_snapshots(), 1);
    rig.settle();
    assert_eq!(rig.group().node.raft.raft_log.applied, meta.index + 1);
    assert_eq!(rig.seen.lock()[..theirs.len()], theirs);
    assert_eq!(rig.seen.lock().last().unwrap().1, b"next");
    let rig = rig.again();
    assert_eq!(rig.seen.lock().len(), theirs.len() + 1);
    // The next snapshot finds the other area free.
    receive(&rig, &pieces).unwrap();
}

/// After a power cut, the group has either the old state or the new one.
#[test]
fn a_cut_within_a_snapshot_leaves_a_whole_state() {
    let (meta, pieces, theirs) = snapshot_of(&[b"a", b"b", b"c"]);
    for kept in [0, 1] {
        let mut rig = follower_with_one_command();
        receive(&rig, &pieces).unwrap();
        let task = rig.turn().expect("a snapshot to write");
        rig.store.write(&task.changes).unwrap();
        rig.store.cut(kept);
        let mut rig = rig.again();
        let applied = rig.group().node.store().applied().index;
        assert_eq!(applied, if kept == 0 { 2 } else { meta.index });
        assert_eq!(rig.seen.lock().len(), if kept == 0 { 1 } else { theirs.len() });
        assert_eq!(states(&rig.store), rig.seen.lock().len(), "the other area is cleared");
    }
}

/// Number of stored keys of state machines, in all areas.
fn states(store: &MemLog) -> usize {
    let mut keys = 0;
    store
        .scan(Keyspace::State, &[], &mut |key, _| {
            keys += usize::from(crate::format::machine_key(G, key).is_some());
            std::ops::ControlFlow::Continue(())
        })
        .unwrap();
    keys
}

/// The connection of a former leader can hang for a long time. It must not block the snapshot of the next leader.
#[test]
fn the_newest_snapshot_counts_and_half_a_one_leaves_nothing() {
    let (_, pieces, theirs) = snapshot_of(&[b"a", b"b", b"c"]);
    let mut rig = follower_with_one_command();
    let mut old = Box::new(rig.handle.receive_snapshot().unwrap());
    pieces[..2].iter().for_each(|piece| old.write(piece).unwrap());
    assert_eq!(states(&rig.store), 1 + theirs.len());
    let mut new = Box::new(rig.handle.receive_snapshot().unwrap());
    assert_eq!(old.write(&pieces[2]).unwrap_err().kind(), ErrorKind::Conflict);
    assert_eq!(old.finish().unwrap_err().kind(), ErrorKind::Conflict);
    pieces[..2].iter().for_each(|piece| new.write(piece).unwrap());
    assert_eq!(new.finish().unwrap_err().kind(), ErrorKind::Corrupt, "without its last piece");
    assert_eq!(states(&rig.store), 1);
    receive(&rig, &pieces).unwrap();
    rig.settle();
    rig.run_snapshots();
    assert_eq!(*rig.seen.lock(), theirs);
    assert_eq!(states(&rig.store), theirs.len());
}

#[test]
fn a_receiver_that_ends_after_its_snapshot_was_installed_leaves_the_state() {
    let (_, pieces, theirs) = snapshot_of(&[b"a", b"b", b"c"]);
    let mut rig = follower_with_one_command();
    let mut receiver = rig.handle.receive_snapshot().unwrap();
    pieces.iter().for_each(|piece| receiver.write(piece).unwrap());
    receiver.hand_over().unwrap();
    rig.settle();
    assert_eq!(rig.run_snapshots(), 1);
    drop(receiver);
    assert_eq!(states(&rig.store), theirs.len());
    assert_eq!(*rig.again().seen.lock(), theirs);
}

/// Trap 3: if a batch changes the applied index, the same batch must have a commit index that is not lower.
#[test]
fn commit_is_never_behind_what_is_applied() {
    let mut rig = TestNode::new(&[1]);
    let mut moved = 0;
    for n in 0..20u8 {
        rig.propose(&[n]);
        while let Some(task) = rig.turn() {
            let (mut applied, mut commit) = (None, None);
            for change in &task.changes {
                match change {
                    WriteOp::Put(Keyspace::State, key, value) if *key == crate::format::applied_key(G) => {
                        applied = Some(records::Applied::decode(key, value).unwrap().index);
                    }
                    WriteOp::Put(Keyspace::Meta, key, value) if *key == hard_state_key(G) => {
                        commit = Some(records::decode_hard_state(key, value).unwrap().commit);
                    }
                    _ => {}
                }
            }
            if let Some(applied) = applied {
                assert!(commit >= Some(applied), "applied {applied}, commit {commit:?}");
                moved += 1;
            }
            rig.persist(Some(task));
        }
    }
    assert!(moved >= 20);
}

/// Trap 4: a report of one ready counts for all before it. So each turn must go through the journal in order, even one that
/// needs no sync.
#[test]
fn every_ready_is_reported_and_in_order() {
    let mut rig = TestNode::new(&[1]);
    let (mut last, mut without_sync) = (0, 0);
    for n in 0..10u8 {
        rig.propose(&[n]);
        while let Some(task) = rig.turn() {
            assert_eq!(task.done.len(), 1);
            assert!(task.done[0].number > last, "out of order");
            last = task.done[0].number;
            without_sync += u32::from(!task.sync);
            rig.persist(Some(task));
        }
    }
    assert!(without_sync > 0, "there was no turn without a sync");
    assert!(!rig.group().node.has_ready());
}

/// The promise of a follower is sent only when its data is durable.
#[test]
fn a_follower_answers_after_the_sync() {
    let mut rig = TestNode::new(&[1, 2]);
    rig.append(2, (1, 1), vec![entry_of(2, 2, b"x")], 1);
    let task = rig.turn();
    let acks = |rig: &TestNode| {
        rig.sent.0.lock().iter().filter(|m| m.get_msg_type() == MessageType::MsgAppendResponse).count()
    };
    assert_eq!(acks(&rig), 0, "acknowledged before it was persisted");
    rig.persist(task);
    assert_eq!(acks(&rig), 1);
}

fn elect(rig: &mut TestNode) -> u64 {
    rig.group().node.campaign().unwrap();
    for kind in [MessageType::MsgRequestPreVoteResponse, MessageType::MsgRequestVoteResponse] {
        rig.settle();
        let term = rig.group().node.raft.term + u64::from(kind == MessageType::MsgRequestPreVoteResponse);
        let mut m = Message { term, ..Message::default() };
        m.set_msg_type(kind);
        rig.second_says(m);
    }
    rig.settle();
    assert_eq!(rig.group().node.raft.state, StateRole::Leader);
    rig.group().node.raft.term
}

/// Trap 5: an accepted proposal may never be committed. The term of the entry at its index decides.
#[test]
fn a_place_taken_by_another_leader_is_no_answer() {
    let mut rig = TestNode::new(&[1, 2, 3]);
    let term = elect(&mut rig);
    let (place, _) = rig.last_term();
    let (mut first, mut second) = (rig.propose(b"mine"), rig.propose(b"mine, too"));
    rig.settle();
    assert!(first.try_take().is_none(), "only one of three members has it");
    // Node 2 leads in a later term. Another entry is at the first index, and none at the second.
    rig.append(term + 1, (place, term), vec![entry_of(term + 1, place + 1, b"theirs")], place + 1);
    rig.settle();
    let e = first.try_take().unwrap().unwrap_err();
    assert_eq!(e.kind(), ErrorKind::Superseded);
    assert!(e.is_retryable());
    assert!(second.try_take().is_none(), "the entry at its index is not decided yet");
    assert_eq!(rig.seen.lock().last().unwrap().1, b"theirs");
    // This node leads again. The first entry of the new term gets the index of the second proposal.
    let term = elect(&mut rig);
    let mut third = rig.propose(b"third");
    rig.settle();
    let (last, _) = rig.last_term();
    let mut m = Message { term, index: last, ..Message::default() };
    m.set_msg_type(MessageType::MsgAppendResponse);
    rig.second_says(m);
    rig.settle();
    assert_eq!(second.try_take().unwrap().unwrap_err().kind(), ErrorKind::Superseded);
    assert_eq!(third.try_take().unwrap().unwrap().take::<Vec<u8>>().unwrap(), b"third");
    // The replaced entries were also removed from the disk.
    let rig = rig.again();
    assert!(rig.seen.lock().iter().all(|(_, c)| c != b"mine" && c != b"mine, too"));
}

#[test]
fn a_leader_that_applies_its_own_removal_steps_down() {
    let mut rig = TestNode::new(&[1, 2]);
    let term = elect(&mut rig);
    let mut remove = ConfChangeSingle { node_id: 1, ..ConfChangeSingle::default() };
    remove.set_change_type(ConfChangeType::RemoveNode);
    let change = ConfChangeV2 { changes: vec![remove], ..ConfChangeV2::default() };
    rig.group().node.propose_conf_change(Vec::new(), change).unwrap();
    let removal = rig.group().node.raft.raft_log.last_index();
    rig.propose(b"later");
    rig.settle();
    for index in [removal, removal + 1] {
        let mut answer = Message { term, index, ..Message::default() };
        answer.set_msg_type(MessageType::MsgAppendResponse);
        rig.second_says(answer);
        rig.settle();
    }
    assert_eq!(rig.group().node.raft.state, StateRole::Follower);
    assert_eq!(rig.group().node.store().applied().members.voters, [2]);
}

#[test]
fn without_a_leader_a_proposal_is_refused() {
    let mut rig = TestNode::new(&[1, 2]);
    let mut pending = rig.propose(b"x");
    rig.settle();
    let e = pending.try_take().unwrap().unwrap_err();
    assert_eq!((e.kind(), e.is_retryable()), (ErrorKind::NotLeader, true));
}

fn forwarded(rig: &TestNode) -> Vec<Message> {
    let is_proposal = |m: &&Message| m.get_msg_type() == MessageType::MsgPropose;
    rig.sent.0.lock().iter().filter(is_proposal).cloned().collect()
}

/// A follower gets the result when it applies the entry. If an entry of a later term comes first, the command is lost.
#[test]
fn a_follower_forwards_proposals_and_gets_their_results() {
    let mut rig = TestNode::new(&[1, 2]);
    rig.append(2, (1, 1), Vec::new(), 1);
    rig.settle();
    let (mut first, mut second) = (rig.propose(b"first"), rig.propose(b"second"));
    rig.settle();
    let message = forwarded(&rig).pop().expect("the leader gets the proposals");
    assert_eq!((message.to, message.entries.len()), (2, 2));
    let entry = Entry { term: 2, index: 2, ..message.entries[0].clone() };
    rig.append(2, (1, 1), vec![entry], 2);
    rig.settle();
    assert_eq!(first.try_take().unwrap().unwrap().take::<Vec<u8>>().unwrap(), b"first");
    assert!(second.try_take().is_none(), "the leader of term 2 can still commit it");
    rig.append(3, (2, 2), vec![entry_of(3, 3, b"theirs")], 3);
    rig.settle();
    let e = second.try_take().unwrap().unwrap_err();
    assert_eq!((e.kind(), e.is_retryable()), (ErrorKind::Superseded, true));
}

/// Otherwise a command that its proposer counts as lost, and proposes again, could be applied twice.
#[test]
fn a_leader_takes_forwarded_proposals_only_in_their_term() {
    let mut rig = TestNode::new(&[1, 2]);
    let id = |term| ForwardedId { node: 2, number: 1, term }.encode();
    let forward = |rig: &mut TestNode, term| {
        let entry = Entry { context: id(term), data: entry::stamped(9, b"x"), ..Entry::default() };
        let mut m = Message { entries: vec![entry], ..Message::default() };
        m.set_msg_type(MessageType::MsgPropose);
        rig.second_says(m);
        rig.settle();
    };
    rig.append(2, (1, 1), Vec::new(), 1);
    rig.settle();
    forward(&mut rig, 2);
    assert!(forwarded(&rig).is_empty(), "a follower passes the proposals of others on");
    let term = elect(&mut rig);
    let (last, _) = rig.last_term();
    forward(&mut rig, term - 1);
    assert_eq!(rig.last_term().0, last, "a proposal of an earlier term was accepted");
    forward(&mut rig, term);
    assert_eq!(rig.last_term().0, last + 1);
}

#[test]
fn messages_of_others_are_bounded() {
    let mut rig = TestNode::new(&[1, 2]);
    for _ in 0..MAX_MESSAGES + 10 {
        rig.append(2, (1, 1), Vec::new(), 1);
    }
    rig.settle();
    assert_eq!(rig.sent.0.lock().len(), MAX_MESSAGES);
    rig.append(2, (1, 1), Vec::new(), 1);
    rig.settle();
    assert_eq!(rig.sent.0.lock().len(), MAX_MESSAGES + 1);
}

/// Trap 6: raft drops a read without an error while its leader has committed nothing in its term.
#[test]
fn a_read_on_a_fresh_leader_is_asked_again() {
    let mut rig = TestNode::new(&[1]);
    let mut read = rig.handle.read_barrier().unwrap().queued().unwrap();
    rig.settle();
    assert!(read.try_take().expect("dropped").unwrap() > 1);
    // Without a leader, reads wait until there is one.
    let mut rig = TestNode::new(&[1, 2]);
    let mut read = rig.handle.read_barrier().unwrap().queued().unwrap();
    rig.settle();
    rig.append(2, (1, 1), vec![entry_of(2, 2, b"x")], 2);
    rig.settle();
    rig.engine.tick();
    rig.settle();
    let asked = rig.sent.0.lock().iter().rfind(|m| m.get_msg_type() == MessageType::MsgReadIndex).cloned();
    let mut m =
        Message { term: 2, index: 2, entries: asked.expect("the leader is asked").entries, ..Message::default() };
    m.set_msg_type(MessageType::MsgReadIndexResp);
    rig.second_says(m);
    rig.settle();
    assert_eq!(read.try_take().unwrap().unwrap(), 2);
}

/// The leader counts confirmations of other members by the context of a read. If two reads had the same one, a former leader could
/// answer the second with an old state.
#[test]
fn no_two_reads_have_the_same_context() {
    let context = |store: Arc<MemLog>, now_ms: u64| {
        let clock = move |settings| RaftSettings { clock: Arc::new(move || now_ms), ..settings };
        let mut rig = TestNode::open_with(store, clock);
        rig.append(2, (1, 1), Vec::new(), 1);
        rig.settle();
        let _read = rig.handle.read_barrier().unwrap().queued().unwrap();
        rig.settle();
        rig.engine.tick();
        rig.settle();
        let sent = rig.sent.0.lock();
        let asked = sent.iter().filter(|m| m.get_msg_type() == MessageType::MsgReadIndex);
        let contexts: Vec<_> = asked.map(|m| m.entries[0].data.clone()).collect();
        let [first, again] = &contexts[..] else { panic!("the leader is asked {} times", contexts.len()) };
        assert_ne!(first, again, "a late confirmation of the first request can count for the second");
        first.clone()
    };
    let store = Arc::clone(&TestNode::new(&[1, 2]).store);
    let first = context(Arc::clone(&store), 1);
    assert!(first.starts_with(&1u64.to_be_bytes()), "another member can have the same context");
    assert_ne!(context(store, 2), first, "an answer from before a restart can count");
}

/// Trap 8: raft cannot be used after its storage has failed. This group ends with an error, and the others continue.
#[test]
fn a_storage_error_ends_the_group_and_no_other() {
    let mut rig = TestNode::new(&[1]);
    let other = RaftGroupId::new(1).unwrap();
    rig.journal.create(other, &[NodeId::ALONE], &Vec::new()).unwrap();
    let theirs = rig.engine.open(other, Box::new(KeepCommands(AppliedCommands::default()))).unwrap();
    rig.settle();
    for n in 0..4 {
        rig.propose(&[n]);
        rig.settle();
    }
    let mut waits = rig.propose(b"waits");
    rig.turn();
    // An entry that is only in the store.
    rig.store.fail_next(StoreFault::Read);
    rig.engine.with_group(G, |g| {
        let log = &g.node.raft.raft_log;
        log.slice(3, 4, raft::NO_LIMIT, raft::GetEntriesContext::empty(false))
            .map(drop)
            .map_err(|e| broken("read", G, &e))
    });
    assert_eq!(waits.try_take().unwrap().unwrap_err().kind(), ErrorKind::Unknown);
    let e = rig.handle.propose(b"x".to_vec()).unwrap_err();
    assert_eq!(e.kind(), ErrorKind::Io, "the reason is the storage's, not raft's: {e}");
    let mut answer = theirs.propose(b"y".to_vec()).unwrap().queued().unwrap();
    rig.settle();
    assert_eq!(answer.try_take().unwrap().unwrap().take::<Vec<u8>>().unwrap(), b"y");
}

#[test]
fn a_command_that_the_machine_cannot_take_stops_the_group_for_good() {
    let mut rig = TestNode::new(&[1]);
    rig.settle();
    let (mut good, mut bad) = (rig.propose(b"good"), rig.propose(b"poison"));
    rig.settle();
    assert_eq!(good.try_take().unwrap().unwrap().take::<Vec<u8>>().unwrap(), b"good");
    assert_eq!(bad.try_take().unwrap().unwrap_err().kind(), ErrorKind::Unknown);
    assert_eq!(rig.handle.propose(b"x".to_vec()).unwrap_err().kind(), ErrorKind::Machine);
    // The entry is committed, so a restart applies it again. The entries before it are there.
    let mut rig = rig.again();
    rig.settle();
    assert_eq!(rig.seen.lock().iter().filter(|(_, c)| c == b"good").count(), 1);
    assert_eq!(rig.handle.propose(b"x".to_vec()).unwrap_err().kind(), ErrorKind::Machine);
}

/// Trap 9: a group begins with its state and members at index 1, so that a member that joins later must start from a
/// snapshot.
#[test]
fn a_group_begins_at_index_one() {
    let mut rig = TestNode::new(&[1]);
    let log = rig.group().node.store();
    assert_eq!((log.first_index().unwrap(), log.term(1).unwrap()), (2, 1));
    let compacted = log.entries(1, 2, raft::NO_LIMIT, raft::GetEntriesContext::empty(false));
    assert_eq!(compacted, Err(raft::Error::Store(raft::StorageError::Compacted)));
    assert_eq!(log.initial_state().unwrap().conf_state.voters, [1]);
}

/// A member that has just joined has no state, so the state machine is not asked to check an empty one.
#[test]
fn a_member_that_joins_begins_without_a_state() {
    let journal = Arc::new(Journal::open(Arc::new(MemLog::new()), NodeId::ALONE).unwrap());
    journal.join(G).unwrap();
    let mut engine =
        MultiRaft::new(Arc::clone(&journal), RaftSettings::new(NodeId::ALONE, Arc::new(|| 0)), Arc::new(NoTransport));
    let handle = engine.open(G, Box::new(NeedsState)).unwrap();
    (0..50).for_each(|_| engine.tick());
    assert!(engine.turn().is_none());
    assert_eq!((handle.applied(), handle.leader()), (0, None));
}

struct NeedsState;

impl StateMachine for NeedsState {
    fn clear(&mut self) {}
    fn load(&mut self, _: &[u8], _: &[u8]) -> Result<(), StateMachineError> {
        Ok(())
    }
    fn loaded(&mut self) -> Result<(), StateMachineError> {
        Err(StateMachineError("no state".into()))
    }
    fn apply(&mut self, _: CommittedEntry<'_>, _: &mut StateWrites<'_>) -> Result<ApplyOutput, StateMachineError> {
        Ok(Box::new(()))
    }
}

/// Trap 10: `applied` is the real progress of the state machine: nothing is applied twice, and nothing is skipped. Trap 11:
/// a replay is divided into pieces of limited size.
#[test]
fn a_restart_replays_what_is_missing_and_no_more() {
    let mut rig = TestNode::new(&[1]);
    rig.settle();
    // Three pieces of more than MAX_COMMITTED_BYTES_PER_READY / 2, persisted but not known to be committed.
    let big = vec![7; 3 << 20];
    for _ in 0..3 {
        rig.propose(&big);
    }
    let task = rig.turn();
    rig.journal.persist(task).unwrap();
    let before = rig.seen.lock().len();
    let mut rig = rig.again();
    assert_eq!(rig.seen.lock().len(), before);
    let readies = Arc::new(AtomicU64::new(0));
    while let Some(task) = rig.turn() {
        readies.store(task.done[0].number, Ordering::Relaxed);
        rig.persist(Some(task));
    }
    assert_eq!(rig.seen.lock().len(), before + 3);
    assert!(readies.load(Ordering::Relaxed) >= 4, "everything was applied at once");
    let rig = rig.again();
    assert_eq!(rig.seen.lock().len(), before + 3);
}

/// The log is cut if it has too many entries or bytes, and the removed entries are deleted from the store.
#[test]
fn the_log_is_bounded() {
    let entries = |store: &MemLog| {
        let mut n = 0u64;
        store
            .scan(Keyspace::Log, &[], &mut |_, _| {
                n += 1;
                std::ops::ControlFlow::Continue(())
            })
            .unwrap();
        n
    };
    let rig = TestNode::new(&[1]);
    let store = Arc::clone(&rig.store);
    drop(rig);
    let mut rig = TestNode::open_with(store, |s| RaftSettings { max_log_entries: 10, max_log_bytes: 1 << 20, ..s });
    for n in 0..100u8 {
        rig.propose(&[n]);
        rig.settle();
        assert!(entries(&rig.store) <= 12);
    }
    assert!(entries(&rig.store) >= 5, "half of it stays for slow members");
    for _ in 0..4 {
        rig.propose(&vec![1; 600 << 10]);
        rig.settle();
    }
    assert!(entries(&rig.store) <= 3, "bytes count too");
    // Memory is also released: entries in the store are read from there.
    assert!(rig.group().node.store().tail_len() <= 1);
    let rig = rig.again();
    assert_eq!(rig.seen.lock().len(), 104);
}

/// A flipped bit in any record of a group is detected when the group is opened.
#[test]
fn damage_is_found_at_open() {
    let mut rig = TestNode::new(&[1]);
    rig.propose(b"x");
    let task = rig.turn();
    rig.journal.persist(task).unwrap();
    let task = rig.turn();
    rig.journal.persist(task).unwrap();
    let store = Arc::clone(&rig.store);
    drop(rig);
    let mut all = Vec::new();
    for table in [Keyspace::Meta, Keyspace::Log, Keyspace::State] {
        store
            .scan(table, &[], &mut |key, value| {
                all.push((table, key.to_vec(), value.to_vec()));
                std::ops::ControlFlow::Continue(())
            })
            .unwrap();
    }
    assert!(all.len() >= 5, "{all:?}");
    for (table, key, value) in all {
        let mut bad = value.clone();
        *bad.last_mut().unwrap() ^= 1;
        store.tamper(WriteOp::Put(table, key.clone(), bad));
        let opened = Journal::open(store.clone(), NodeId::ALONE).and_then(|journal| {
            let settings = RaftSettings::new(NodeId::ALONE, Arc::new(|| 0));
            let shared = Arc::new(GroupStatus::default());
            RaftGroup::open(&journal, &settings, G, Box::new(KeepCommands(AppliedCommands::default())), shared)
                .map(drop)
        });
        assert_eq!(opened.unwrap_err().kind(), ErrorKind::Corrupt, "{table:?} {key:?}");
        store.tamper(WriteOp::Put(table, key, value));
    }
}
