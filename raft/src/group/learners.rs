//! [`LearnerBatches`]: keeps the cost of a command from growing with the number of learners.
//!
//! Raft sends every entry, every commit and a heartbeat for every read to all members, although nothing waits for the answer of a
//! learner. A busy leader therefore merges the appends for each learner, and sends them after a few ticks, or as soon as that learner
//! can answer a request with them. This is safe because raft tolerates late and lost messages.

use std::collections::BTreeMap;

use raft::eraftpb::{Message, MessageType};

use crate::settings::{HEARTBEAT_TICKS, MAX_MESSAGE_BYTES, MAX_MESSAGES_IN_FLIGHT};

/// Ticks of a period, at whose end all batches are sent.
const PERIOD_TICKS: usize = 4;
/// A group is busy with more entries in a period. Rare changes reach all learners at once.
const BUSY_ENTRIES: u64 = 4;
/// Raft counts the appends in a batch as unanswered, and sends no more at its limit.
const MAX_BATCH_ENTRIES: usize = MAX_MESSAGES_IN_FLIGHT / 2;

/// The messages that a leader holds back.
#[derive(Debug, Default)]
pub(crate) struct LearnerBatches {
    learners: BTreeMap<u64, Learner>,
    ticks: usize,
    /// The last index of the log when this period began.
    period_start: u64,
    was_busy: bool,
    is_due: bool,
}

#[derive(Debug, Default)]
struct Learner {
    batch: Option<Message>,
    /// It can apply the entries up to this index with what was sent.
    sent: u64,
    /// The lowest and the highest index for which its requests may wait.
    awaited: Option<(u64, u64)>,
    /// It gets no heartbeat before this tick.
    next_heartbeat: usize,
}

impl LearnerBatches {
    pub fn tick(&mut self, last_index: u64) {
        self.ticks += 1;
        if self.ticks.is_multiple_of(PERIOD_TICKS) {
            self.was_busy = last_index > self.period_start + BUSY_ENTRIES;
            self.period_start = last_index;
            self.is_due = true;
        }
    }

    /// A member has a request that it answers when it has applied this index.
    pub fn awaits(&mut self, member: u64, index: u64) {
        let learner = self.learners.entry(member).or_default();
        if index > learner.sent {
            let (lowest, highest) = learner.awaited.unwrap_or((index, index));
            learner.awaited = Some((lowest.min(index), highest.max(index)));
        }
    }

    /// Takes the messages of a turn, and returns those to send. `can_wait`: this node leads, and the member is a learner that
    /// follows its log.
    pub fn filter(&mut self, messages: Vec<Message>, can_wait: impl Fn(u64) -> bool) -> Vec<Message> {
        let mut out = Vec::new();
        for (_, learner) in self.learners.extract_if(.., |member, _| !can_wait(*member)) {
            out.extend(learner.batch);
        }
        for message in messages {
            match can_wait(message.to) {
                true => self.take(message, &mut out),
                false => out.push(message),
            }
        }
        let sends_all = std::mem::take(&mut self.is_due) || !self.was_busy;
        for learner in self.learners.values_mut().filter(|learner| sends_all || learner.is_urgent()) {
            learner.send(&mut out);
        }
        out
    }

    fn take(&mut self, message: Message, out: &mut Vec<Message>) {
        let learner = self.learners.entry(message.to).or_default();
        match message.get_msg_type() {
            MessageType::MsgAppend => return learner.merge(message, out),
            MessageType::MsgHeartbeat if self.ticks < learner.next_heartbeat => return,
            MessageType::MsgHeartbeat => {
                learner.next_heartbeat = self.ticks + if self.was_busy { PERIOD_TICKS } else { HEARTBEAT_TICKS };
            }
            MessageType::MsgReadIndexResp => self.awaits(message.to, message.index),
            _ => {}
        }
        out.push(message);
    }
}

impl Learner {
    fn merge(&mut self, mut append: Message, out: &mut Vec<Message>) {
        match &mut self.batch {
            Some(batch) if batch.term == append.term && last_index(batch) == append.index && !is_full(batch) => {
                batch.entries.append(&mut append.entries);
                batch.commit = append.commit;
            }
            _ => {
                self.send(out);
                self.batch = Some(append);
            }
        }
    }

    fn is_urgent(&self) -> bool {
        let is_awaited = |batch: &Message| self.awaited.is_some_and(|(lowest, _)| batch.commit >= lowest);
        self.batch.as_ref().is_some_and(|batch| is_awaited(batch) || is_full(batch))
    }

    fn send(&mut self, out: &mut Vec<Message>) {
        let Some(batch) = self.batch.take() else { return };
        self.sent = batch.commit.min(last_index(&batch));
        let left = self.awaited.map(|(lowest, highest)| (lowest.max(self.sent + 1), highest));
        self.awaited = left.filter(|(lowest, highest)| lowest <= highest);
        out.push(batch);
    }
}

fn last_index(append: &Message) -> u64 {
    append.index + append.entries.len() as u64
}

fn is_full(batch: &Message) -> bool {
    batch.entries.len() >= MAX_BATCH_ENTRIES
        || batch.entries.iter().map(|entry| entry.data.len() as u64).sum::<u64>() >= MAX_MESSAGE_BYTES / 2
}

#[cfg(test)]
mod tests {
    use raft::eraftpb::Entry;

    use super::*;

    const LEARNER: u64 = 4;

    fn message(kind: MessageType, index: u64) -> Message {
        let mut message = Message { to: LEARNER, index, ..Message::default() };
        message.set_msg_type(kind);
        message
    }

    /// The append of the entry after `index`, which is committed.
    fn append(index: u64) -> Message {
        Message { entries: vec![Entry::default()], commit: index, ..message(MessageType::MsgAppend, index) }
    }

    fn end_period(batches: &mut LearnerBatches, last_index: u64) {
        (0..PERIOD_TICKS).for_each(|_| batches.tick(last_index));
    }

    fn busy() -> LearnerBatches {
        let mut batches = LearnerBatches::default();
        end_period(&mut batches, 10);
        assert_eq!(sent(&mut batches, vec![]), []);
        batches
    }

    /// Returns index, number of entries and commit of each sent message.
    fn sent(batches: &mut LearnerBatches, messages: Vec<Message>) -> Vec<(u64, usize, u64)> {
        batches.filter(messages, |to| to == LEARNER).iter().map(|m| (m.index, m.entries.len(), m.commit)).collect()
    }

    #[test]
    fn a_learner_gets_one_append_in_a_period_only_while_the_group_is_busy() {
        let mut batches = busy();
        assert_eq!(sent(&mut batches, vec![append(10), append(11), Message { to: 2, ..append(11) }]), [(11, 1, 11)]);
        end_period(&mut batches, 12);
        assert_eq!(sent(&mut batches, vec![]), [(10, 2, 11)]);
        assert_eq!(sent(&mut batches, vec![append(12)]), [(12, 1, 12)]);
    }

    #[test]
    fn no_request_of_a_learner_waits_for_the_period() {
        let mut batches = busy();
        batches.awaits(LEARNER, 11);
        assert_eq!(sent(&mut batches, vec![append(10)]), []);
        assert_eq!(sent(&mut batches, vec![append(11)]), [(10, 2, 11)]);
        assert_eq!(sent(&mut batches, vec![append(12)]), []);
        assert_eq!(sent(&mut batches, vec![message(MessageType::MsgReadIndexResp, 12)]), [(12, 0, 0), (12, 1, 12)]);
    }

    #[test]
    fn a_batch_ends_at_a_gap_at_a_new_term_at_its_limit_and_when_its_learner_gets_a_vote() {
        let mut batches = busy();
        assert_eq!(
            sent(&mut batches, vec![append(10), append(20), Message { term: 1, ..append(21) }]),
            [(10, 1, 10), (20, 1, 20)]
        );
        assert_eq!(batches.filter(vec![], |_| false).len(), 1);
        assert_eq!(sent(&mut batches, (30..70).map(append).collect()), [(30, 32, 61)]);
    }

    #[test]
    fn reads_cause_no_further_heartbeats_to_a_learner() {
        assert_eq!(sent(&mut busy(), vec![message(MessageType::MsgHeartbeat, 0); 9]).len(), 1);
    }
}
