//! Quotas of tenants: a tenant that writes too much evicts only its own blocks.

use std::time::Duration;

use kvkeep_client::convert::Retention;
use kvkeep_client::sessions::{Append, OpenSession};
use kvkeep_client::{Call, Client, LookupQuery, Namespace, Put};
use kvkeep_core::{Durability, ErrorKind};
use kvkeep_proto::v1;
use kvkeep_tests::{Node, Options, layouts, payload};
use kvkeep_waiting::{eventually, patience};

const MIB: u64 = 1 << 20;
const ACME: &str = "acme-0123456789abcdef";
const ZENO: &str = "zeno-0123456789abcdef";
const ROOT: &str = "root-0123456789abcdef";

fn options() -> Options {
    let tokens = vec![format!("acme {ACME}"), format!("zeno {ZENO}"), format!("ops {ROOT} admin")];
    Options { tokens, dram_bytes: 256 * MIB, nvme_bytes: 256 * MIB, ..Options::default() }
}

async fn client(node: &Node, token: &str) -> Client {
    node.client_with(|c| c.token = Some(token.into())).await
}

async fn open(node: &Node, token: &str) -> Namespace {
    super::namespace(&client(node, token).await, &layouts::plain(MIB)).await
}

/// Stores prefixes of 8 blocks of 1 MiB, and waits for memory instead of dropping blocks.
async fn write(ns: &Namespace, prefixes: std::ops::Range<u64>) {
    for prefix in prefixes {
        let put = super::put_of(&payload::prefix(prefix, 8), MIB as usize, Durability::Cached);
        let put = Put { retention: Retention::Keep, ..put };
        let outcomes = ns.put(&put, &Call::default().within(patience())).await.unwrap();
        assert!(outcomes.iter().all(|outcome| outcome.is_kept()), "{outcomes:?}");
    }
}

async fn tenant(operator: &Client, name: &str) -> v1::TenantInfo {
    let all = operator.admin().tenants(&Call::default()).await.unwrap();
    all.into_iter().find(|tenant| tenant.name == name).unwrap_or_else(|| panic!("there is no tenant {name}"))
}

async fn wait_for_tenant(operator: &Client, name: &str, wanted: impl Fn(&v1::TenantInfo) -> bool) {
    eventually("the tenant has the expected usage and quotas", async || {
        let tenant = tenant(operator, name).await;
        if wanted(&tenant) { Ok(()) } else { Err(tenant) }
    })
    .await;
}

/// Zeno writes 10 times its quota, and more than each tier has. Acme must keep all blocks.
#[tokio::test]
async fn a_tenant_that_writes_ten_times_its_quota_evicts_only_its_own_blocks() {
    let node = Node::start(options());
    let (acme, zeno, operator) = (open(&node, ACME).await, open(&node, ZENO).await, client(&node, ROOT).await);
    let (admin, call) = (operator.admin(), Call::default());
    admin.set_quota("acme", Some(100 * MIB), Some(128 * MIB), &call).await.unwrap();
    admin.set_quota("zeno", Some(24 * MIB), Some(48 * MIB), &call).await.unwrap();
    write(&acme, 0..8).await;
    write(&zeno, 100..160).await;
    for prefix in 0..8 {
        assert_eq!(super::found(&acme, &payload::prefix(prefix, 8), MIB as usize).await, 8, "prefix {prefix}");
    }
    wait_for_tenant(&operator, "zeno", |zeno| zeno.dram_bytes <= 24 * MIB && (1..=48 * MIB).contains(&zeno.nvme_bytes))
        .await;
    let acme = tenant(&operator, "acme").await;
    assert_eq!((acme.blocks, acme.dram_quota_bytes, acme.nvme_quota_bytes), (64, 100 * MIB, 128 * MIB));
}

#[tokio::test]
async fn a_quota_applies_at_once_and_after_a_restart_until_it_is_removed() {
    let mut node = Node::start(options());
    let call = Call::default();
    write(&open(&node, ZENO).await, 0..8).await;
    let operator = client(&node, ROOT).await;
    operator.admin().set_quota("zeno", Some(16 * MIB), None, &call).await.unwrap();
    operator.admin().set_quota("zeno", None, Some(32 * MIB), &call).await.unwrap();
    let is_within = |zeno: &v1::TenantInfo| zeno.dram_bytes <= 16 * MIB && zeno.nvme_bytes <= 32 * MIB;
    wait_for_tenant(&operator, "zeno", is_within).await;

    node.terminate().await;
    node.restart();
    let operator = client(&node, ROOT).await;
    let zeno = tenant(&operator, "zeno").await;
    assert_eq!((zeno.dram_quota_bytes, zeno.nvme_quota_bytes), (16 * MIB, 32 * MIB));
    assert!(is_within(&zeno) && zeno.blocks > 0, "{zeno:?}");
    write(&open(&node, ZENO).await, 100..108).await;
    wait_for_tenant(&operator, "zeno", is_within).await;

    operator.admin().set_quota("zeno", Some(0), Some(0), &call).await.unwrap();
    write(&open(&node, ZENO).await, 200..208).await;
    wait_for_tenant(&operator, "zeno", |zeno| zeno.dram_bytes >= 64 * MIB && zeno.dram_quota_bytes == 0).await;
}

#[tokio::test]
async fn blocks_that_are_in_use_when_a_quota_is_lowered_are_evicted_afterwards() {
    let node = Node::start(options());
    let (zeno, operator, call) = (open(&node, ZENO).await, client(&node, ROOT).await, Call::default());
    write(&zeno, 0..1).await;
    wait_for_tenant(&operator, "zeno", |zeno| zeno.nvme_bytes == 8 * MIB).await;
    let query = LookupQuery::of(payload::prefix(0, 8)).leased(Duration::from_secs(60));
    let lease = zeno.lookup(&query, &call).await.unwrap().lease_id().unwrap();
    operator.admin().set_quota("zeno", Some(2 * MIB), Some(4 * MIB), &call).await.unwrap();
    wait_for_tenant(&operator, "zeno", |zeno| zeno.nvme_quota_bytes == 4 * MIB).await;
    assert_eq!(super::found(&zeno, &query.keys, MIB as usize).await, 8);
    zeno.release(&[lease], &[], &call).await.unwrap();
    wait_for_tenant(&operator, "zeno", |zeno| zeno.dram_bytes <= 2 * MIB && zeno.nvme_bytes <= 4 * MIB).await;
}

/// Durable blocks are never evicted. So a quota that is full of them refuses more, and says so.
#[tokio::test]
async fn durable_blocks_beyond_a_quota_are_refused_with_its_name() {
    let node = Node::start(options());
    let (zeno, operator, call) = (open(&node, ZENO).await, client(&node, ROOT).await, Call::default());
    operator.admin().set_quota("zeno", None, Some(8 * MIB), &call).await.unwrap();
    wait_for_tenant(&operator, "zeno", |zeno| zeno.nvme_quota_bytes == 8 * MIB).await;
    let (mut kept, mut refusal) = (Vec::new(), None);
    for prefix in 0..12 {
        let keys = payload::prefix(prefix, 1);
        let put = super::put_of(&keys, MIB as usize, Durability::Durable);
        match zeno.put(&put, &call.clone().within(Duration::from_secs(2))).await.map(|mut outcomes| outcomes.remove(0))
        {
            Ok(outcome) if outcome.is_kept() => kept.extend(keys),
            Ok(kvkeep_client::PartOutcome::Refused(error)) | Err(error) => refusal = Some(error.to_string()),
            Ok(outcome) => panic!("{outcome:?}"),
        }
    }
    assert_eq!(kept.len(), 7, "the eighth block would take the space for token ids");
    let refusal = refusal.expect("12 MiB do not fit into 8 MiB");
    assert!(refusal.contains("quota on NVMe") && refusal.contains("kvkeep tenant set-quota"), "{refusal}");
    assert_eq!(super::found(&zeno, &kept, MIB as usize).await, 7);
    zeno.sessions().open("chat", &OpenSession::default(), &call).await.unwrap();
    let tokens = Append { token_ids: (0..10_000).collect(), ..Append::default() };
    zeno.sessions().append("chat", &tokens, &call).await.unwrap();
    // Other tenants can still store durable blocks.
    super::store(&open(&node, ACME).await, &payload::prefix(100, 8), MIB as usize, Durability::Durable).await;
}

#[tokio::test]
async fn wrong_quotas_are_refused() {
    let node = Node::start(options());
    let (operator, call) = (client(&node, ROOT).await, Call::default());
    super::is_refused(operator.admin().set_quota("zeno", None, None, &call).await, ErrorKind::InvalidArgument);
    super::is_refused(operator.admin().set_quota("zeno", Some(4), None, &call).await, ErrorKind::InvalidArgument);
    let acme = client(&node, ACME).await;
    super::is_refused(acme.admin().set_quota("zeno", Some(MIB), None, &call).await, ErrorKind::Denied);
    super::is_refused(acme.admin().tenants(&call).await, ErrorKind::Denied);
}
