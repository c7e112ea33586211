//! No number or behaviour of tenants keeps the administrator out or fails `cluster status`, and a mistyped tenant can be removed.

#![expect(clippy::unwrap_used, reason = "all code here is a test, where an unwrap is an assertion")]

use std::process::Command;

use futures_util::{StreamExt as _, stream};
use kvkeep_client::{Call, Client, ClientConfig, ErrorKind, Watch};
use kvkeep_core::catalogue::{MAX_NAMESPACES_PER_TENANT, MAX_TENANTS};
use kvkeep_core::layout::{MAX_GROUPS, MAX_TEXT_BYTES};
use kvkeep_core::{Durability, ErrorKind as CoreKind, KvLayout};
use kvkeep_tests::cluster::Cluster;
use kvkeep_tests::node::{Node, Options, binary};
use kvkeep_tests::{blocks, layouts, payload};
use kvkeep_waiting::{eventually, eventually_blocking, patience};

const ACME: &str = "acme-0123456789abcdef";
const ZENO: &str = "zeno-0123456789abcdef";
const OPS: &str = "ops-0123456789abcdef";
const NIGHT: &str = "night-0123456789abcdef";
const MIB: usize = 1 << 20;

fn with_tokens() -> Options {
    let lines = [("acme", ACME, "write"), ("zeno", ZENO, "write"), ("ops", OPS, "admin"), ("night", NIGHT, "admin")];
    Options {
        tokens: lines.map(|(tenant, token, role)| format!("{tenant} {token} {role}")).into(),
        ..Options::default()
    }
}

/// Returns the exit code and all output of a command. An empty token stands for none.
fn ctl(node: &Node, token: &str, command: &str) -> (i32, String) {
    let mut program = Command::new(binary("kvkeepctl"));
    program.env_clear().env("KVKEEP_TOKEN", token).args(["--endpoint", &node.endpoint()]);
    program.arg("--timeout-ms").arg(patience().as_millis().to_string());
    let output = program.args(command.split(' ')).output().unwrap();
    (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

#[track_caller]
fn assert_says(node: &Node, token: &str, command: &str, code: i32, text: &str) {
    let output = ctl(node, token, command);
    assert!(output.0 == code && output.1.contains(text), "{command}: {}\n{:.2000}", output.0, output.1);
}

async fn connect(node: &Node, token: &str) -> kvkeep_client::Result<Client> {
    let config = ClientConfig { token: Some(token.into()), deadline: patience(), ..ClientConfig::to(node.endpoint()) };
    Client::connect_control(ClientConfig { liveness_timeout: patience(), connect_timeout: patience(), ..config }).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_administrator_gets_into_a_store_that_is_full_of_tenants_and_makes_room() {
    let mut node = Node::start(with_tokens());
    let admin = connect(&node, OPS).await.unwrap().admin();
    let call = Call::default();
    let create = async |number| admin.set_quota(&format!("t{number}"), Some(0), None, &call).await.unwrap();
    stream::iter(2..MAX_TENANTS).for_each_concurrent(32, create).await;
    node.kill();
    node.restart();

    assert_says(&node, ACME, "namespace list", 1, "maximum number of tenants");
    for command in ["status", "fsck", "session list", "session list --tenant t2", "tenant set-quota t2 --nvme 1MiB"] {
        assert_says(&node, NIGHT, command, 0, "");
    }
    // Its data must not end up with another tenant.
    let night = connect(&node, NIGHT).await.unwrap();
    let refused = night.register_namespace("chat", &layouts::plain(4096), "w").await.err().unwrap();
    assert_eq!(refused.kind(), ErrorKind::Refused(CoreKind::TooLarge), "{refused}");

    assert_says(&node, NIGHT, "tenant remove t3 --yes", 0, "");
    assert_eq!(night.admin().tenants(&call).await.unwrap().len(), MAX_TENANTS - 1);
    assert_says(&node, ACME, "namespace list", 0, "");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_administrator_connects_while_tenants_hold_all_connections() {
    let node = Node::start(Options { sections: "[listen]\nmax_connections = 16\n".into(), ..with_tokens() });
    let mut held = Vec::new();
    for token in [ACME, ZENO] {
        while let Ok(client) = connect(&node, token).await {
            held.push(client);
            assert!(held.len() < 16, "tenants stay within the limit");
        }
    }
    // These never authenticate, like the refused clients that keep returning.
    let _silent = Vec::from_iter((0..8).map(|_| std::net::TcpStream::connect(node.endpoint()).unwrap()));
    assert_says(&node, OPS, "status", 0, "serving");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_administrator_watches_events_while_tenants_hold_all_watchers() {
    let node = Node::start(Options { limits: "max_watchers = 1".into(), ..with_tokens() });
    let watch = Watch { handle: None, snapshot: true, after_sequence: 0, want_empty_batches: false };
    let mut watchers = Vec::new();
    for (token, is_admitted) in [(ACME, true), (ZENO, false), (OPS, true)] {
        let client = connect(&node, token).await.unwrap();
        let watcher = client.watch_events(&watch, &Call::default()).await;
        assert_eq!(watcher.is_ok(), is_admitted, "{token}");
        watchers.push((client, watcher));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_administrator_lists_more_namespaces_than_fit_into_a_message() {
    const TENANTS: usize = 6;
    let node = Node::start(Options::default());
    let long = |text: String| format!("{text:x<MAX_TEXT_BYTES$}");
    let text = || long(String::new());
    let layout = KvLayout {
        model: text(),
        dtype: text(),
        memory_layout: text(),
        hash_algorithm: text(),
        hash_seed: text(),
        ..layouts::of(vec![layouts::any_size(4 << 20).groups[0].clone(); MAX_GROUPS])
    };
    let admin = node.client().await.admin();
    for tenant in (0..TENANTS).map(|number| long(number.to_string())) {
        admin.set_quota(&tenant, Some(0), None, &Call::default()).await.unwrap();
        let client = node.client_with(|config| config.tenant = Some(tenant)).await;
        let register = async |number: usize| {
            client.register_namespace(&long(number.to_string()), &layout, &text()).await.unwrap();
        };
        stream::iter(0..MAX_NAMESPACES_PER_TENANT).for_each_concurrent(32, register).await;
    }
    let all = admin.namespaces(&Call::default().within(patience())).await.unwrap();
    assert_eq!(all.len(), TENANTS * MAX_NAMESPACES_PER_TENANT);
    assert!(all.is_sorted_by(|a, b| a.namespace_id < b.namespace_id));
    assert_says(&node, "", "status", 0, "serving");
}

#[tokio::test(flavor = "multi_thread")]
async fn full_quotas_are_a_few_warnings_of_a_healthy_cluster_on_every_node() {
    let cluster = Cluster::start(2, Options::default());
    cluster.wait_until_serving(2).await;
    let first = &cluster.nodes[0];
    let admin = first.client().await.admin();
    let call = Call::default();
    for tenant in (10..23).map(|number| format!("t{number}")) {
        admin.set_quota(&tenant, None, Some(MIB as u64), &call).await.unwrap();
        let client = first.client_with(|config| config.tenant = Some(tenant)).await;
        let ns = blocks::namespace(&client, &layouts::plain(MIB as u64 / 4)).await;
        let put = blocks::put_of(&payload::prefix(1, 3), MIB / 4, Durability::Durable);
        ns.put(&put, &call).await.unwrap();
        let mut prefixes = 2..;
        eventually("the quota refuses a block", async || {
            let keys = payload::prefix(prefixes.next().unwrap(), 1);
            let put = blocks::put_of(&keys, MIB / 4, Durability::Durable);
            !ns.put(&put, &call).await.is_ok_and(|outcomes| outcomes[0].is_kept())
        })
        .await;
    }
    for node in &cluster.nodes {
        let shown = eventually_blocking("the cluster is healthy", || match ctl(node, "", "cluster status") {
            (0, shown) => Ok(shown),
            failed => Err(failed),
        });
        assert!(shown.contains("tenant t10: durable blocks were refused"), "{shown}");
        assert!(shown.contains("tenant t20 and 2 more: durable blocks were refused"), "{shown}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mistyped_tenant_is_removed_for_good_and_one_in_use_is_not() {
    let mut node = Node::start(with_tokens());
    for tenant in ["amce", "mace", "acme", "former"] {
        assert_says(&node, OPS, &format!("tenant set-quota {tenant} --nvme 1MiB"), 0, tenant);
    }
    let admin = node.client_with(|config| config.token = Some(OPS.into())).await.admin();
    let padded = admin.set_quota("acme ", Some(1 << 20), None, &Call::default()).await;
    assert_eq!(padded.unwrap_err().kind(), ErrorKind::Refused(CoreKind::InvalidArgument));
    assert_says(&node, OPS, "tenant remove amce --dry-run", 0, "nothing was changed");
    let before = node.client_with(|config| {
        config.token = Some(OPS.into());
        config.tenant = Some("former".into());
    });
    blocks::namespace(&before.await, &layouts::plain(4096)).await;
    for (tenant, code, text) in [
        ("amce", 0, "amce"),
        ("mace", 0, "mace"),
        ("amce", 1, "no such tenant"),
        ("acme", 1, "has a token"),
        ("former", 1, "has no namespace"),
        ("default", 1, "cannot be removed"),
    ] {
        assert_says(&node, OPS, &format!("tenant remove {tenant} --yes"), code, text);
    }
    node.terminate().await;
    node.restart();
    assert_says(&node, OPS, "tenant set-quota mace --dram 2MiB", 0, "");
    let all = connect(&node, OPS).await.unwrap().admin().tenants(&Call::default()).await.unwrap();
    let quotas = Vec::from_iter(all.iter().map(|tenant| (&*tenant.name, tenant.nvme_quota_bytes as usize)));
    assert_eq!(quotas, [("default", 0), ("ops", 0), ("acme", MIB), ("former", MIB), ("mace", 0)]);
}
