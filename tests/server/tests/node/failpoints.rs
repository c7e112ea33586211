//! The server ends in each step of each call while a client is connected. The client must get misses at worst and no wrong
//! byte, nothing must leak, and the next start must succeed.

use std::time::Duration;

use kvkeep_client::sessions::{Append, OpenSession};
use kvkeep_client::{Call, Client, GetItem, LookupQuery, MemorySlice, Namespace, OnUnreachable, Put, PutBlock, Region};
use kvkeep_core::{Durability, RequestId};
use kvkeep_tests::{Node, Options, layouts, leaks, payload};
use kvkeep_waiting::stretched;

const BYTES: usize = 300_000;
const BLOCKS: usize = 6;

/// Makes each call of an engine once. All bytes that it reads must be right.
async fn everything(client: &Client, ns: &Namespace, prefix: u64) {
    let keys = payload::prefix(prefix, BLOCKS as u64);
    let call = Call::of(RequestId::new(&prefix.to_be_bytes()).unwrap()).within(stretched(Duration::from_secs(20)));
    let region = Region::new(2 * BLOCKS * BYTES.next_multiple_of(4096)).unwrap();
    // SAFETY: each piece of memory is used in one call at a time, and read after the reply.
    let place = |n: usize| -> MemorySlice { unsafe { region.slice(n * BYTES.next_multiple_of(4096), BYTES) } };
    let blocks = keys[..3].iter().enumerate().map(|(n, key)| {
        region.write(n * BYTES.next_multiple_of(4096), &payload::block(key, BYTES));
        PutBlock::of(key.clone(), place(n))
    });
    let put = Put { blocks: blocks.collect(), ..Put::default() };
    ns.put_from(&put, &call).await.unwrap();
    let rest =
        Put { parent: Some(keys[2].clone()), first_block: 3, ..super::put_of(&keys[3..], BYTES, Durability::Durable) };
    ns.put(&rest, &call).await.unwrap();
    let query = LookupQuery::of(keys.clone()).leased(Duration::from_secs(20));
    let mapped = ns.lookup_mapped(&query, &call).await.unwrap();
    for part in &mapped.parts {
        let mut bytes = vec![0; BYTES];
        if let Some(block) = &part.block
            && block.copy_to(&mut bytes)
        {
            assert!(bytes[..] == payload::block(&keys[part.item], BYTES)[..], "mapped");
        }
    }
    ns.lease(&keys, None, &call).await.unwrap();
    ns.touch(&keys, &call).await.unwrap();
    let items: Vec<_> = keys.iter().map(|key| GetItem::of(key.clone())).collect();
    for (key, part) in keys.iter().zip(ns.get(&items, None, &call).await.unwrap()) {
        assert!(!part.is_hit() || part.data == payload::block(key, BYTES), "got");
    }
    let places: Vec<_> = (0..BLOCKS).map(|n| place(BLOCKS + n)).collect();
    let got = ns.get_into_region(&items, &places, None, &call).await.unwrap();
    for (n, got) in got.iter().enumerate() {
        let mut bytes = vec![0; BYTES];
        region.read((BLOCKS + n) * BYTES.next_multiple_of(4096), &mut bytes);
        assert!(
            !got.is_hit() || bytes[..] == payload::block(&keys[n], BYTES)[..],
            "a put or get with registered memory"
        );
    }
    client.release(&[], std::slice::from_ref(&call.request_id), &call).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_dies_in_any_step_costs_misses_at_worst() {
    for (round, name) in kvkeep_node_failpoints().iter().filter(|name| !name.starts_with("session.")).enumerate() {
        println!("failpoint {name}");
        let listen = kvkeep_tests::address_to_keep();
        let mut node = Node::new(Options { limits: "instance_grace_ms = 300\n".into(), listen, ..Options::default() });
        node.restart();
        let handle = super::namespace(&node.client().await, &layouts::any_size(1 << 20)).await.handle;
        node.kill();
        node.options_mut().environment = vec![("KVKEEP_FAILPOINT".into(), name.clone())];
        // `hello.said` ends the server while the client connects. The client must be one that does not need a server for
        // this.
        node.restart();
        let config = kvkeep_client::ClientConfig {
            on_unreachable: OnUnreachable::Misses,
            liveness_timeout: Duration::from_secs(2),
            ..kvkeep_client::ClientConfig::to(node.endpoint())
        };
        let client = Client::lazy(config).unwrap();
        let ns = client.attach(handle);
        let prefix = round as u64 * 10;
        everything(&client, &ns, prefix).await;
        node.wait_for_end(&format!("the server reaches {name}"));
        node.options_mut().environment.clear();
        node.kill();
        node.restart();
        // After the restart, blocks must have the right bytes or miss, and all blocks can be stored again.
        let watcher = node.client().await;
        let theirs = super::namespace(&watcher, &layouts::any_size(1 << 20)).await;
        super::found(&theirs, &payload::prefix(prefix, BLOCKS as u64), BYTES).await;
        tokio::time::sleep(Duration::from_millis(600)).await;
        everything(&client, &ns, prefix + 1).await;
        assert_eq!(super::found(&theirs, &payload::prefix(prefix + 1, BLOCKS as u64), BYTES).await, BLOCKS, "{name}");
        drop((ns, client));
        leaks::nothing_is_held(&watcher).await;
        leaks::wait_for_stats(&watcher, "no memory is mapped or registered", |s| {
            s.counters["kvkeep_mapped_slots"] == 0
                && s.counters["kvkeep_mapped_orphaned_bytes"] == 0
                && s.counters["kvkeep_regions"] == 0
        })
        .await;
    }
}

/// The server is killed before an append is proposed and after it is applied. The append must be complete or absent.
#[tokio::test(flavor = "multi_thread")]
async fn an_append_that_the_server_dies_in_is_there_whole_or_not_at_all() {
    let names: Vec<_> = kvkeep_node_failpoints().into_iter().filter(|name| name.starts_with("session.")).collect();
    assert_eq!(names, ["session.append.ready", "session.append.applied"]);
    for (name, applied) in names.iter().zip([false, true]) {
        // The server ends in the second append.
        let mut node = Node::new(Options::default());
        node.options_mut().environment = vec![("KVKEEP_FAILPOINT".into(), format!("{name}:2"))];
        node.restart();
        let client = node.client_with(|c| c.retry.max_attempts = 1).await;
        let ns = super::namespace(&client, &layouts::any_size(1 << 20)).await;
        let open = OpenSession { durability: Some(Durability::Durable), ..OpenSession::default() };
        let call = Call::default();
        ns.sessions().open("a", &open, &call).await.unwrap();
        let keys = payload::prefix(1, 80);
        super::store(&ns, &keys, 4096, Durability::Cached).await;
        let part = |from: usize, to: usize| Append {
            from_block: from as u64,
            keys: keys[from..to].to_vec(),
            from_token: from as u64 * 16,
            token_ids: (from as u32 * 16..to as u32 * 16).collect(),
            ..Append::default()
        };
        ns.sessions().append("a", &part(0, 37), &call).await.unwrap();
        ns.sessions().append("a", &part(37, 80), &call).await.expect_err("the server dies in it");
        node.wait_for_end(&format!("the server reaches {name}"));
        node.options_mut().environment.clear();
        node.kill();
        super::restart::forget_memory(&node);
        node.restart();
        let client = node.client().await;
        let ns = super::namespace(&client, &layouts::any_size(1 << 20)).await;
        let blocks = if applied { 80 } else { 37 };
        let now = ns.sessions().get("a", &call).await.unwrap();
        assert_eq!((now.blocks, now.tokens), (blocks, blocks * 16), "{name}");
        let manifest = ns.sessions().manifest_all("a", &call).await.unwrap();
        assert!(manifest.iter().map(|p| p.key.as_ref()).eq(keys[..blocks as usize].iter().map(Some)), "{name}");
        let tokens = ns.sessions().tokens_all("a", &call).await.unwrap();
        assert!(!tokens.damaged && tokens.ids.iter().copied().eq(0..blocks as u32 * 16), "{name}");
        // If the append was not proposed, no session refers to its blocks, so they must not stay durable.
        client.admin().fsck(true, &call).await.unwrap();
        let found = client.admin().fsck(true, &call).await.unwrap();
        assert_eq!((found.missing_blocks, found.missing_token_blocks), (0, 0), "{name}: {found:?}");
        assert_eq!(found.unreferenced_parts, 0, "{name}: {found:?}");
        assert_eq!((found.collected_blocks > 0, found.durable_parts), (!applied, blocks + 1 + u64::from(applied)));
        assert_eq!(super::found(&ns, &keys[..blocks as usize], 4096).await, blocks as usize, "{name}");
        // The engine repeats the append. It must be there once.
        let rest = super::put_of(&keys[blocks as usize..], 4096, Durability::Cached);
        assert!(ns.put(&rest, &call).await.unwrap().iter().all(kvkeep_client::PartOutcome::is_kept));
        let again = ns.sessions().append("a", &part(37, 80), &call).await.unwrap();
        assert_eq!((again.blocks, again.tokens, again.repeated), (80, 1280, applied), "{name}");
    }
}

/// Returns the names of all failpoints. They are in the source code of the node, because these tests use only its program.
fn kvkeep_node_failpoints() -> Vec<String> {
    let source = include_str!("../../../../kvstore/store/src/failpoint.rs");
    let list = source.split_once("NAMES: &[&str] = &[").unwrap().1.split_once("];").unwrap().0;
    let names: Vec<_> = list.split('"').skip(1).step_by(2).map(str::to_owned).collect();
    assert!(names.len() > 15, "{names:?}");
    names
}
