//! The server saves a conversation as the SDK does.

use bytes::Bytes;
use kvkeep_client::sessions::{Conversation, SaveOptions};
use kvkeep_client::{Call, Sessions, convert};
use kvkeep_core::Durability;
use kvkeep_proto::v1;
use kvkeep_tests::raw::Raw;
use kvkeep_tests::{Node, Options, layouts, payload};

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
