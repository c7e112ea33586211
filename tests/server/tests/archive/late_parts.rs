//! Engines store windows and states only where a prompt ends. After an edit, they belong to blocks that are durable or archived already.

use bytes::Bytes;
use kvkeep_client::sessions::{Conversation, Restore, SaveOptions};
use kvkeep_client::{Call, GetItem, LookupQuery, Namespace, Put, PutBlock, PutPart};
use kvkeep_core::{GroupId, RankId};
use kvkeep_tests::blocks::namespace;
use kvkeep_tests::cluster::Cluster;
use kvkeep_tests::{Node, Options, layouts, payload};
use kvkeep_waiting::eventually;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::support::*;

const PART_BYTES: usize = 4096;
const SESSIONS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

async fn hybrid_engine(node: &Node) -> Namespace {
    namespace(&node.client().await, &layouts::hybrid(PART_BYTES as u64)).await
}

/// For each block, the turn that has written it. Turn 0 is a document that all chats share.
#[derive(Clone)]
struct Chat(Vec<u64>);

impl Chat {
    fn keys(&self) -> Vec<Bytes> {
        (0..).zip(&self.0).flat_map(|(index, turn)| keys(*turn, index..index + 1)).collect()
    }

    /// What the next turn loads: full attention, a window of four blocks, and the last state.
    fn blocks(&self) -> Vec<PutBlock> {
        let block = |(after, key): (usize, Bytes)| {
            let needed = [(0, 0, true), (0, 1, true), (1, 0, after < 4), (2, 0, after == 0)];
            let ids = needed.into_iter().filter(|part| part.2).map(|(group, rank, _)| (GroupId(group), RankId(rank)));
            let part = |(group, rank)| PutPart { group, rank, data: payload::part(&key, group, rank, 0, PART_BYTES) };
            PutBlock { parts: ids.map(part).collect(), key, token_ids: Vec::new() }
        };
        (0..self.0.len()).rev().zip(self.keys()).map(block).collect()
    }

    async fn put(&self, ns: &Namespace) {
        ns.put(&Put { blocks: self.blocks(), ..Put::default() }, &Call::default()).await.unwrap();
    }

    async fn save(&self, ns: &Namespace, id: &str, turn: u64) {
        self.put(ns).await;
        let ids = (0..).zip(&self.0).flat_map(|(index, turn)| token_ids(*turn, index..index + 1));
        let conversation = Conversation::new(ids.chain([turn as u32]).collect(), self.keys(), layouts::TOKENS_PER_KEY);
        let mut options = SaveOptions::default();
        options.open = durable();
        options.replace = true;
        assert_eq!(ns.sessions().save(id, &conversation, &options, &Call::default()).await.unwrap().missing_blocks, 0);
    }

    async fn is_found(&self, ns: &Namespace) -> bool {
        let found = ns.lookup(&LookupQuery::of(self.keys()), &Call::default()).await.unwrap();
        found.prefix_blocks as usize == self.0.len()
    }

    async fn assert_bytes(&self, ns: &Namespace) {
        let blocks = self.blocks();
        let parts = || blocks.iter().flat_map(|block| block.parts.iter().map(move |part| (&block.key, part)));
        let items: Vec<_> = parts()
            .map(|(key, part)| GetItem { group: part.group, rank: part.rank, ..GetItem::of(key.clone()) })
            .collect();
        let got = ns.get(&items, None, &patient()).await.unwrap();
        assert!(got.iter().map(|part| &part.data).eq(parts().map(|(_, part)| &part.data)), "{:?}", self.0);
    }

    async fn assert_restored(&self, ns: &Namespace, id: &str) {
        let restoring = ns.sessions().restore(id, &Restore::default(), &Call::default()).await.unwrap();
        assert_eq!(restoring.finish().await.unwrap().usable_blocks, self.0.len() as u64, "{:?}", self.0);
        self.assert_bytes(ns).await;
    }
}

/// Continues and edits the sessions at random.
async fn converse(ns: &Namespace, after_round: impl AsyncFn()) -> Vec<Chat> {
    let seed = kvkeep_tests::seed("late_parts");
    let mut rng = StdRng::seed_from_u64(seed);
    let mut chats = vec![Chat(vec![0; 60]); SESSIONS.len()];
    let mut turn = 0;
    for _ in 0..3 {
        for (chat, id) in chats.iter_mut().zip(SESSIONS) {
            turn += 1;
            chat.0.truncate(chat.0.len() - 2 * rng.random_range(0..9));
            chat.0.resize(chat.0.len() + 2 * rng.random_range(0..3), turn);
            chat.save(ns, id, turn).await;
        }
        after_round().await;
    }
    chats
}

#[tokio::test(flavor = "multi_thread")]
async fn a_checkpoint_of_another_prompt_does_not_damage_a_durable_session() {
    let node = Node::start(Options::default());
    let ns = hybrid_engine(&node).await;
    Chat(vec![0; 12]).save(&ns, "a", 1).await;
    Chat(vec![0; 6]).put(&ns).await;
    ask(&node, "fsck");
    assert!(!node.log().contains("has lost blocks"), "{}", node.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn edited_sessions_hit_at_their_ends_from_the_archive() {
    let vault = Vault::new();
    let old = Node::start(vault.options());
    let chats = converse(&hybrid_engine(&old).await, async || archived(&old).await).await;
    drop(old);

    let new = Node::start(vault.options());
    let ns = hybrid_engine(&new).await;
    archived(&new).await;
    for chat in &chats {
        eventually("the blocks are found", async || chat.is_found(&ns).await).await;
    }
    for chat in &chats {
        chat.assert_bytes(&ns).await;
    }
    drop(new);

    let new = Node::start(vault.options());
    let ns = hybrid_engine(&new).await;
    archived(&new).await;
    for (chat, id) in chats.iter().zip(SESSIONS) {
        chat.assert_restored(&ns, id).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn edited_sessions_hit_at_their_ends_after_two_lost_disks() {
    let mut cluster = Cluster::start(3, Options { cluster: "replace_after_ms = 3000".into(), ..Options::default() });
    cluster.wait_for_voters(&[1, 2, 3]).await;
    let chats = converse(&hybrid_engine(&cluster.nodes[0]).await, async || {}).await;
    let ns = hybrid_engine(&cluster.nodes[2]).await;
    drop(cluster.nodes.remove(0));
    for id in SESSIONS {
        let is_copied = async || {
            let session = ns.sessions().get(id, &Call::default()).await;
            session.is_ok_and(|session| session.replicas.contains(&2) && session.replicas.contains(&3))
        };
        eventually("both other nodes have the session", is_copied).await;
    }
    drop(cluster.nodes.remove(0));
    for chat in chats {
        chat.assert_bytes(&ns).await;
    }
}
