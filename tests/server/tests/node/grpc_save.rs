//! The server saves a conversation in one change, with the result of the steps that clients take for older servers.

use bytes::Bytes;
use kvkeep_client::sessions::{Append, Appended, Conversation, ManifestBlock, SaveOptions};
use kvkeep_client::{Call, Error, ErrorKind, OpenSession, Result, SessionHint, SessionInfo, Sessions, convert};
use kvkeep_core::Durability;
use kvkeep_proto::v1;
use kvkeep_tests::raw::Raw;
use kvkeep_tests::{Node, Options, layouts, payload};
use kvkeep_wire::sessions::{SavePort, save};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

/// Takes the steps of a save for a durable session.
struct Steps(Sessions, Call);

fn durable() -> OpenSession {
    OpenSession { durability: Some(Durability::Durable), ..OpenSession::default() }
}

#[tonic::async_trait]
impl SavePort for Steps {
    type Error = Error;

    fn refusal(error: &Error) -> Option<kvkeep_core::ErrorKind> {
        if let ErrorKind::Refused(kind) = error.kind() { Some(kind) } else { None }
    }

    fn field<'e>(error: &'e Error, name: &str) -> Option<&'e str> {
        error.context().find(|(field, _)| *field == name).map(|(_, value)| value)
    }

    async fn open(&self, id: &str) -> Result<SessionInfo> {
        Ok(self.0.open(id, &durable(), &self.1).await?.0)
    }

    async fn get(&self, id: &str) -> Result<SessionInfo> {
        self.0.get(id, &self.1).await
    }

    async fn token_ids(&self, id: &str) -> Result<Vec<u32>> {
        Ok(self.0.tokens_all(id, &self.1).await?.ids)
    }

    async fn manifest(&self, id: &str) -> Result<Vec<ManifestBlock>> {
        self.0.manifest_all(id, &self.1).await
    }

    async fn branches(&self, id: &str) -> Result<Vec<SessionInfo>> {
        self.0.branches(id, &self.1).await
    }

    async fn append(&self, id: &str, append: &Append) -> Result<Appended> {
        self.0.append(id, append, &self.1).await
    }

    async fn fork(&self, id: &str, to: &str) -> Result<()> {
        self.0.fork(id, to, None, &self.1).await.map(drop)
    }

    async fn truncate(&self, id: &str, blocks: u64, keep_tokens: bool) -> Result<()> {
        self.0.truncate(id, blocks, keep_tokens, &self.1).await.map(drop)
    }

    async fn close(&self, id: &str) -> Result<SessionInfo> {
        self.0.close(id, &self.1).await
    }

    async fn delete(&self, id: &str, _superseded: bool) -> Result<()> {
        self.0.delete(id, &self.1).await.map(drop)
    }

    async fn set_priority(&self, id: &str, priority: i32) -> Result<()> {
        self.0.hint(id, &[SessionHint::Priority(priority)], &self.1).await.map(drop)
    }
}

/// Returns the token ids and the keys of a session and its branches, sorted.
async fn contents(sessions: &Sessions, id: &str) -> Vec<(bool, Vec<u32>, Vec<Option<Bytes>>)> {
    let call = Call::default();
    let mut all = Vec::new();
    for own in sessions.branches(id, &call).await.unwrap().iter().map(|branch| &*branch.id).chain([id]) {
        let keys = sessions.manifest_all(own, &call).await.unwrap().into_iter().map(|block| block.key).collect();
        all.push((own == id, sessions.tokens_all(own, &call).await.unwrap().ids, keys));
    }
    all.sort();
    all
}

#[tokio::test]
async fn a_save_over_grpc_leaves_what_a_save_of_the_sdk_leaves() {
    let node = Node::start(Options::default());
    let layout = layouts::plain(4096);
    let ns = super::namespace(&node.client().await, &layout).await;
    let sessions = ns.sessions();
    // The topic, the number of token ids, and whether to replace. The long turn needs several pages of blocks and token ids.
    let mut turns =
        vec![(1, 40, false), (1, 40, false), (1, 70, false), (1, 20, false), (1, 20, true), (0, 300_000, false)];
    turns.extend([(0, 300_001, false), (1, 200, true)]);
    turns.extend((2..12).map(|topic| (topic, 30 + topic, false)));
    let mut totals = (0, 0, 0);
    for (topic, tokens, replace) in turns {
        let keys = payload::prefix(topic.into(), (tokens / layout.tokens_per_block).min(1100) as _);
        let stored = if topic == 0 { &keys } else { &keys[..keys.len().min(8)] };
        ns.put(&super::put_of(stored, 4096, Durability::Cached), &Call::default()).await.unwrap();
        let token_ids: Vec<u32> = (topic..topic + tokens).collect();
        let mut options = SaveOptions::default();
        options.open.durability = Some(Durability::Durable);
        options.replace = replace;
        let conversation = Conversation::new(token_ids.clone(), keys.clone(), layout.tokens_per_block);
        let expected = sessions.save("sdk", &conversation, &options, &Call::default()).await.unwrap();
        let name =
            Some(v1::SessionName { handle: Some(convert::handle_to_proto(ns.handle)), session_id: "grpc".into() });
        let durability = v1::Durability::Durable.into();
        let request = v1::SaveSessionRequest { name, token_ids, keys, replace, durability, ..Default::default() };
        let saved = Raw::without_hello(&node).await.sessions.save(request).await.unwrap().into_inner();
        let got = (saved.missing_blocks, usize::from(!saved.branch_id.is_empty()), saved.dropped_branch_ids.len());
        assert_eq!(got, (expected.missing_blocks, expected.branch.iter().len(), expected.dropped.len()));
        assert_eq!((saved.session.unwrap().tokens, saved.copies), (expected.session.tokens, 1));
        assert!(contents(&sessions, "grpc").await == contents(&sessions, "sdk").await, "{topic} {tokens}");
        totals = (totals.0 + got.0, totals.1 + got.1, totals.2 + got.2);
    }
    assert_eq!(totals, (4, 11, 2));
}

#[tokio::test]
async fn random_saves_leave_what_their_steps_leave() {
    let mut random = StdRng::seed_from_u64(kvkeep_tests::seed("random_saves_leave_what_their_steps_leave"));
    let node = Node::start(Options::default());
    let layout = layouts::plain(4096);
    let ns = super::namespace(&node.client().await, &layout).await;
    let steps = Steps(ns.sessions(), Call::default());
    let Steps(sessions, call) = &steps;
    let mut said = vec![Vec::<u32>::new()];
    for turn in 0..kvkeep_tests::rounds(60) {
        let mut ids = said[random.random_range(said.len().saturating_sub(4)..said.len())].clone();
        if random.random_bool(0.5) {
            ids.truncate(random.random_range(0..=ids.len()));
        }
        ids.extend((0..random.random_range(0..3) * 11).map(|_| turn as u32));
        // The same token ids can have another image, and the last blocks can be left out.
        let image = u8::from(random.random_ratio(1, 6));
        let key = |end: usize| {
            Bytes::from(format!("{image} {end} {}", crc32fast::hash(format!("{:?}", &ids[..end]).as_bytes())))
        };
        let blocks =
            (ids.len() / layout.tokens_per_block as usize).saturating_sub(usize::from(random.random_ratio(1, 6)));
        let keys: Vec<_> = (1..=blocks).map(|n| key(n * layout.tokens_per_block as usize)).collect();
        ns.put(&super::put_of(&keys, 4096, Durability::Cached), call).await.unwrap();
        let conversation = Conversation::new(ids.clone(), keys, layout.tokens_per_block);
        let mut options = SaveOptions::default();
        options.open = durable();
        options.replace = random.random_ratio(1, 5);
        let expected = save(&steps, "steps", &conversation, options.replace).await.unwrap();
        let saved = sessions.save("at once", &conversation, &options, call).await.unwrap();
        assert_eq!(contents(sessions, "at once").await, contents(sessions, "steps").await, "turn {turn}");
        assert_eq!((saved.branch.is_some(), saved.dropped.len()), (expected.branch.is_some(), expected.dropped.len()));
        said.push(ids);
    }
}

#[tokio::test]
async fn a_save_with_only_the_keys_of_the_last_turn_is_refused() {
    let node = Node::start(Options::default());
    let ns = super::namespace(&node.client().await, &layouts::plain(4096)).await;
    let keys = payload::prefix(1, 4);
    super::store(&ns, &keys, 4096, Durability::Cached).await;
    let name = Some(v1::SessionName { handle: Some(convert::handle_to_proto(ns.handle)), session_id: "chat".into() });
    let request =
        v1::SaveSessionRequest { name, token_ids: vec![1; 64], keys: keys[2..].to_vec(), ..Default::default() };
    let refused = Raw::without_hello(&node).await.sessions.save(request).await.unwrap_err();
    assert_eq!(kvkeep_tests::raw::detail(&refused).fields["first_block"], "2");
}
