//! The last prompt of each session that a request has named. With it, a hint can come after the answer of the engine, also for a
//! session that is not stored.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use kvkeep_core::{Digest, NamespaceId, RequestInfo};
use parking_lot::Mutex;

/// Maximum number of sessions. If there are more, the oldest prompts are forgotten.
const MAX_SESSIONS: usize = 65_536;
/// Maximum number of blocks in all prompts, 16 bytes each.
const MAX_BLOCKS: usize = 1_048_576;

/// A namespace, and the number of a session for the eviction policy.
type SessionNumber = (NamespaceId, u64);

/// The prompts of all namespaces.
#[derive(Default)]
pub(crate) struct SessionPrompts(Mutex<PromptTable>);

/// The last prompt of a session.
#[derive(Clone, Debug)]
pub(crate) struct SessionPrompt {
    /// The engine that has looked it up, as a number for the eviction policy.
    pub(crate) client: u64,
    pub(crate) blocks: Arc<[Digest]>,
}

#[derive(Default)]
struct PromptTable {
    by_session: HashMap<SessionNumber, (u64, SessionPrompt)>,
    by_age: BTreeMap<u64, SessionNumber>,
    blocks: usize,
    next: u64,
}

impl SessionPrompts {
    /// Replaces the prompt of a session. Does nothing if the request names no session.
    pub(crate) fn set(&self, namespace: NamespaceId, info: &RequestInfo, blocks: &[Digest]) {
        if info.session == 0 || blocks.is_empty() {
            return;
        }
        let prompt = SessionPrompt { client: info.client, blocks: blocks.into() };
        let mut table = self.0.lock();
        let (session, age) = ((namespace, info.session), table.next);
        table.next += 1;
        table.blocks += blocks.len();
        table.by_age.insert(age, session);
        if let Some((before, old)) = table.by_session.insert(session, (age, prompt)) {
            table.by_age.remove(&before);
            table.blocks -= old.blocks.len();
        }
        while (table.blocks > MAX_BLOCKS || table.by_age.len() > MAX_SESSIONS)
            && let Some((_, oldest)) = table.by_age.pop_first()
        {
            let forgotten = table.by_session.remove(&oldest);
            table.blocks -= forgotten.map_or(0, |(_, prompt)| prompt.blocks.len());
        }
    }

    /// Returns the last prompt of a session.
    pub(crate) fn get(&self, namespace: NamespaceId, session: u64) -> Option<SessionPrompt> {
        self.0.lock().by_session.get(&(namespace, session)).map(|(_, prompt)| prompt.clone())
    }
}

#[cfg(test)]
mod tests {
    use kvkeep_core::{DigestKey, Handle, KeyDomain, WeightsVersion};

    use super::*;

    const NAMESPACE: NamespaceId = NamespaceId(1);

    fn info(session: u64) -> RequestInfo {
        RequestInfo { session, client: 7, ..RequestInfo::default() }
    }

    #[test]
    fn the_last_prompt_counts_and_the_oldest_are_forgotten_at_both_bounds() {
        let handle = Handle { namespace: NAMESPACE, weights_version: WeightsVersion(1) };
        let block = DigestKey::from_bytes([1; 16]).digest(KeyDomain(0), handle, b"a block");
        let prompts = SessionPrompts::default();
        let len = |session| prompts.get(NAMESPACE, session).map(|prompt| prompt.blocks.len());
        prompts.set(NAMESPACE, &info(0), &[block]);
        assert_eq!(len(0), None, "the request names no session");
        prompts.set(NAMESPACE, &info(1), &[block; 3]);
        prompts.set(NAMESPACE, &info(2), &[block; 2]);
        prompts.set(NAMESPACE, &info(1), &[block; 4]);
        assert_eq!((len(1), len(2), prompts.0.lock().blocks), (Some(4), Some(2), 6));
        prompts.set(NAMESPACE, &info(3), &vec![block; MAX_BLOCKS - 4]);
        assert_eq!((len(1), len(2), len(3)), (Some(4), None, Some(MAX_BLOCKS - 4)));
        (0..MAX_SESSIONS as u64).for_each(|n| prompts.set(NAMESPACE, &info(10 + n), &[block]));
        assert_eq!((len(1), len(3), prompts.0.lock().blocks), (None, None, MAX_SESSIONS));
    }
}
