//! Access of tenants.

use std::collections::HashSet;

use kvkeep_client::sessions::{Append, OpenSession};
use kvkeep_client::{Call, Client, ClientConfig, LookupQuery, Watch};
use kvkeep_core::{Durability, ErrorKind, MissReason, NamespaceId};
use kvkeep_proto::v1;
use kvkeep_tests::{Node, Options, layouts, payload};

const ACME: &str = "acme-0123456789abcdef";
const ZENO: &str = "zeno-0123456789abcdef";
const ROOT: &str = "root-0123456789abcdef";

fn options() -> Options {
    let line = |tenant: &str, token: &str, more: &str| format!("{tenant} {token} {more}");
    let tokens = vec![line("acme", ACME, ""), line("zeno", ZENO, ""), line("ops", ROOT, "admin")];
    Options { tokens, ..Options::default() }
}

async fn client(node: &Node, token: &str) -> Client {
    node.client_with(|c| c.token = Some(token.into())).await
}

#[tokio::test]
async fn without_a_token_or_with_a_wrong_one_nobody_gets_in() {
    let node = Node::start(options());
    for token in [None, Some("acme-0123456789abcdeX".to_owned())] {
        let config = ClientConfig { token, ..ClientConfig::to(node.endpoint()) };
        super::is_refused(Client::connect(config).await, ErrorKind::Denied);
    }
    assert_eq!(client(&node, ACME).await.hello().tenant, "acme");
}

/// A tenant must not even learn whether a key or namespace of another one exists.
#[tokio::test]
async fn a_tenant_sees_nothing_of_another() {
    let node = Node::start(options());
    let (acme, zeno) = (client(&node, ACME).await, client(&node, ZENO).await);
    let layout = layouts::plain(4096);
    let ours = acme.register_namespace("ns", &layout, "w").await.unwrap();
    let keys = payload::prefix(1, 4);
    super::store(&ours, &keys, 4096, Durability::Durable).await;

    // With the same name and layout, the other tenant gets another namespace, which is empty.
    let theirs = zeno.register_namespace("ns", &layout, "w").await.unwrap();
    assert!(theirs.created && theirs.handle.namespace != ours.handle.namespace);
    assert_eq!(super::found(&theirs, &keys, 4096).await, 0);
    let found = theirs.lookup(&LookupQuery::of(keys.clone()), &Call::default()).await.unwrap();
    assert_eq!((found.prefix_blocks, found.reason), (0, Some(MissReason::NeverStored)));

    // A handle of another tenant must fail in the same way as one that never existed.
    let stolen = zeno.attach(ours.handle);
    let call = Call::default();
    super::is_refused(stolen.lookup(&LookupQuery::of(keys.clone()), &call).await, ErrorKind::UnknownNamespace);
    let item = [kvkeep_client::GetItem::of(keys[0].clone())];
    super::is_refused(stolen.get(&item, None, &call).await, ErrorKind::UnknownNamespace);
    let put = super::put_of(&keys, 4096, Durability::Cached);
    super::is_refused(stolen.put(&put, &call).await, ErrorKind::UnknownNamespace);
    super::is_refused(stolen.remove(&keys, &call).await, ErrorKind::UnknownNamespace);
    super::is_refused(stolen.touch(&keys, &call).await, ErrorKind::UnknownNamespace);
    super::is_refused(stolen.lease(&keys, None, &call).await, ErrorKind::UnknownNamespace);
    super::is_refused(stolen.list(&bytes::Bytes::new(), 10, &call).await, ErrorKind::UnknownNamespace);
    super::is_refused(stolen.explain(&keys[0], &call).await, ErrorKind::UnknownNamespace);
    super::is_refused(stolen.prefetch(&keys, kvkeep_core::Tier::Dram, &call).await, ErrorKind::UnknownNamespace);
    super::is_refused(stolen.update_weights("x", &call).await, ErrorKind::UnknownNamespace);
    let watch = Watch { handle: Some(ours.handle), snapshot: true, after_sequence: 0, want_empty_batches: false };
    super::is_refused(zeno.watch_events(&watch, &call).await, ErrorKind::UnknownNamespace);

    // A watcher of all namespaces must get only events of its own tenant.
    super::store(&theirs, &payload::prefix(9, 2), 4096, Durability::Cached).await;
    let watch = Watch { handle: None, snapshot: true, after_sequence: 0, want_empty_batches: false };
    let mut events = zeno.watch_events(&watch, &call).await.unwrap();
    let mut seen = HashSet::new();
    loop {
        let batch = events.next_batch().await.unwrap().unwrap();
        seen.extend(batch.events.iter().map(|e| e.key.clone()));
        if batch.snapshot_end {
            break;
        }
    }
    assert_eq!(seen, payload::prefix(9, 2).into_iter().collect());
    assert_eq!(super::found(&ours, &keys, 4096).await, 4);
}

#[tokio::test]
async fn a_namespace_is_removed_by_its_tenant_or_an_admin() {
    let node = Node::start(options());
    let (acme, zeno, root) = (client(&node, ACME).await, client(&node, ZENO).await, client(&node, ROOT).await);
    let (layout, call) = (layouts::plain(4096), Call::default());
    for owner in [&acme, &root] {
        let ns = acme.register_namespace("ns", &layout, "w").await.unwrap();
        let id = ns.handle.namespace;
        assert!(ns.created);
        super::is_refused(zeno.remove_namespace(id, true, &call).await, ErrorKind::UnknownNamespace);
        assert!(!acme.register_namespace("ns", &layout, "w").await.unwrap().created);
        owner.remove_namespace(id, false, &call).await.unwrap();
    }
    // Internal namespaces belong to no tenant.
    let ns = acme.register_namespace("ns", &layout, "w").await.unwrap();
    let keys = payload::prefix(1, 1);
    super::store(&ns, &keys, 4096, Durability::Cached).await;
    ns.sessions().open("chat", &OpenSession::default(), &call).await.unwrap();
    let append = Append { keys, token_ids: vec![1], ..Append::default() };
    ns.sessions().append("chat", &append, &call).await.unwrap();
    let all = root.admin().namespaces(&call).await.unwrap();
    let system = all.iter().find(|n| n.name.starts_with("system/")).unwrap();
    let removed = root.remove_namespace(NamespaceId(system.namespace_id), true, &call).await;
    super::is_refused(removed, ErrorKind::UnknownNamespace);
}

#[tokio::test]
async fn only_an_admin_asks_the_admin_service() {
    let node = Node::start(options());
    let call = Call::default();
    let admin = client(&node, ACME).await.admin();
    super::is_refused(admin.status(&call).await, ErrorKind::Denied);
    super::is_refused(admin.leases(1, &call).await, ErrorKind::Denied);
    let status: v1::StatusReply = client(&node, ROOT).await.admin().status(&call).await.unwrap();
    assert_eq!(status.state, "serving");
}

#[test]
fn beyond_loopback_without_tls_and_tokens_it_does_not_start() {
    let node = Node::new(Options { listen: "0.0.0.0:0".into(), ..Options::default() });
    let (status, said) = node.second(&[]);
    assert!(!status.success());
    assert!(said.contains("TLS") && said.contains("tokens"), "{said}");
    assert!(!node.data_dir().exists(), "a refused start must leave no files");
}

#[test]
fn a_tokens_file_that_others_can_read_is_refused() {
    use std::os::unix::fs::PermissionsExt as _;
    let node = Node::new(Options::default());
    let tokens = node.beside("open-tokens");
    std::fs::write(&tokens, format!("acme {ACME}\n")).unwrap();
    std::fs::set_permissions(&tokens, std::fs::Permissions::from_mode(0o644)).unwrap();
    let (status, said) = node.second(&["--tokens-file", tokens.to_str().unwrap()]);
    assert!(!status.success() && said.contains("chmod 600") && !said.contains(ACME), "{said}");
}
