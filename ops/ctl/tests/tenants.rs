//! No number or behaviour of tenants keeps the administrator out or fails `cluster status`, and a tenant can be removed with all its data.

#![expect(clippy::unwrap_used, reason = "all code here is a test, where an unwrap is an assertion")]

use std::process::Command;

use futures_util::{StreamExt as _, stream};
use kvkeep_client::sessions::{Append, OpenSession};
use kvkeep_client::{Call, Client, ClientConfig, ErrorKind, Namespace, Watch};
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

/// Repeats a command until it has this exit code and text.
fn wait_for(node: &Node, command: &str, code: i32, text: &str) -> String {
    eventually_blocking(&format!("{command} says {text:?}"), || match ctl(node, "", command) {
        (exit, shown) if exit == code && shown.contains(text) => Ok(shown),
        other => Err(other),
    })
}

/// Creates a tenant without a quota, and its namespace for blocks of this size.
async fn namespace_of(node: &Node, tenant: &str, bytes: usize) -> Namespace {
    node.client().await.admin().set_quota(tenant, Some(0), None, &Call::default().within(patience())).await.unwrap();
    let client = node.client_with(|config| config.tenant = Some(tenant.into())).await;
    blocks::namespace(&client, &layouts::plain(bytes as u64)).await
}

/// Stores a durable session with the first four blocks of a prefix, and its token ids.
async fn store_session(ns: &Namespace, id: &str, prefix: u64, bytes: usize) -> kvkeep_client::Result<()> {
    let call = Call::default().within(patience());
    let keys = payload::prefix(prefix, 4);
    let open = OpenSession { durability: Some(Durability::Durable), ..OpenSession::default() };
    ns.sessions().open(id, &open, &call).await?;
    ns.put(&blocks::put_of(&keys, bytes, Durability::Cached), &call).await?;
    ns.sessions().append(id, &Append { keys, token_ids: vec![7; 64], ..Append::default() }, &call).await.map(drop)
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
        ("former", 1, "add --force"),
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

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_tenant_leaves_nothing_on_any_node_and_its_namesake_begins_empty() {
    let mut cluster = Cluster::start(3, Options { cluster: "copies = 3".into(), ..Options::default() });
    cluster.wait_for_voters(&[1, 2, 3]).await;
    cluster.wait_until_serving(3).await;
    let call = Call::default().within(patience());
    let former = namespace_of(&cluster.nodes[0], "acme", 4096).await;
    store_session(&former, "chat", 1, 4096).await.unwrap();
    blocks::store(&former, &payload::prefix(2, 4), 4096, Durability::Durable).await;
    blocks::store(&former, &payload::prefix(3, 4), 4096, Durability::Cached).await;
    let kept = namespace_of(&cluster.nodes[0], "zeno", 4096).await;
    store_session(&kept, "chat", 1, 4096).await.unwrap();
    wait_for(&cluster.nodes[0], "tenant set-quota acme --nvme 8MiB", 0, "");
    wait_for(&cluster.nodes[1], "cluster status", 0, "OK: ");
    cluster.nodes[2].kill();

    let second = &cluster.nodes[1];
    wait_for(second, "tenant remove acme --yes --force --dry-run", 0, "1 namespace and 1 session");
    wait_for(second, "tenant remove acme --yes", 1, "add --force");
    assert_eq!(blocks::found(&former, &payload::prefix(1, 4), 4096).await, 4);
    let shown = wait_for(second, "tenant remove acme --yes --force", 0, "");
    assert!(["backups", "gateway's database", "token"].iter().all(|left| shown.contains(left)), "{shown}");

    cluster.nodes[2].restart();
    for node in &cluster.nodes {
        let admin = node.client().await.admin();
        eventually("only the other tenant's four blocks and its token ids are left", async || {
            let status = admin.status(&call).await.map_err(|error| error.to_string())?;
            let stats = status.stats.unwrap();
            if stats.blocks == 5 && stats.counters["kvkeep_sessions"] == 1 { Ok(()) } else { Err(format!("{stats:?}")) }
        })
        .await;
        assert!(
            !ctl(node, "", "tenant list").1.contains("acme") && !ctl(node, "", "namespace list").1.contains("acme")
        );
    }
    let namesake = namespace_of(&cluster.nodes[2], "acme", 4096).await;
    assert_eq!(blocks::found(&namesake, &payload::prefix(1, 4), 4096).await, 0);
    assert!(namesake.sessions().get("chat", &call).await.is_err());
    wait_for(&cluster.nodes[2], "--json tenant show acme", 0, r#""nvme_quota_bytes":null"#);
    assert!(store_session(&former, "late", 4, 4096).await.is_err(), "a client of the former tenant stores nothing");

    // The catalogue on disk must agree with itself.
    cluster.nodes[1].terminate().await;
    cluster.nodes[1].restart();
    wait_for(&cluster.nodes[1], "cluster status", 0, "OK: ");
    assert_eq!(blocks::found(&kept, &payload::prefix(1, 4), 4096).await, 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_that_fills_the_disks_without_a_quota_is_named_in_a_warning() {
    let options = Options { nvme_bytes: 64 << 20, nvme: "codec = \"raw\"".into(), ..Options::default() };
    let mut cluster = Cluster::start(2, options);
    cluster.wait_until_serving(2).await;
    let ns = namespace_of(&cluster.nodes[0], "greedy", MIB).await;
    let mut prefixes = 1..;
    eventually("the disks refuse a session", async || {
        let prefix = prefixes.next().unwrap();
        let stored = store_session(&ns, &format!("chat-{prefix}"), prefix, MIB).await;
        stored.is_err() && ctl(&cluster.nodes[0], "", "status").1.contains("cannot be appended to")
    })
    .await;
    for node in &cluster.nodes {
        wait_for(node, "cluster status", 0, "durable sessions cannot be appended to");
        wait_for(node, "cluster status", 0, "tenant greedy: durable data of");
    }
    cluster.nodes[1].kill();
    wait_for(&cluster.nodes[0], "cluster status", 1, "has not answered");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_block_that_its_client_has_removed_is_a_warning_and_hides_no_real_loss() {
    let mut cluster = Cluster::start(2, Options::default());
    cluster.wait_for_voters(&[1, 2]).await;
    cluster.wait_until_serving(2).await;
    let call = Call::default().within(patience());
    let ns = namespace_of(&cluster.nodes[0], "careless", 4096).await;
    store_session(&ns, "chat", 1, 4096).await.unwrap();
    ns.remove(&payload::prefix(1, 4)[1..2], &call).await.unwrap();
    wait_for(
        &cluster.nodes[1],
        "cluster status",
        0,
        "tenant careless: 1 durable session lacks blocks that a client has removed",
    );

    ns.sessions().fork("chat", "fork", None, &call).await.unwrap();
    let both = "tenant careless: 2 durable sessions lack blocks";
    for node in &mut cluster.nodes {
        node.terminate().await;
        node.restart();
        wait_for(node, "cluster status", 0, both);
    }
    wait_for(&cluster.nodes[0], "fsck", 4, "fork");

    for node in &mut cluster.nodes {
        node.terminate().await;
        std::fs::remove_dir_all(node.data_dir().join("nvme")).unwrap();
        node.options_mut().arguments.push("--forget-lost-blocks".into());
    }
    cluster.nodes.iter_mut().for_each(Node::restart);
    wait_for(&cluster.nodes[0], "cluster status", 1, "2 sessions have lost blocks or token ids");
}

#[tokio::test(flavor = "multi_thread")]
async fn deleting_a_session_of_a_gateway_says_what_remains_and_how_to_erase_it() {
    let node = Node::start(Options::default());
    let ns = namespace_of(&node, "default", 4096).await;
    let thread = format!("conv_{:032x}", 0xdb01_db01_u32);
    let route = format!("DELETE /v1/conversations/{thread} ");
    let ids =
        [(thread.clone(), &*route), (format!("{thread}.2"), &route), (format!("doc_{:032x}", 1), "DELETE /v1/files/")];
    for (id, how) in ids {
        store_session(&ns, &id, 1, 4096).await.unwrap();
        assert_says(&node, "", &format!("session delete {id} --dry-run"), 0, how);
        assert_says(&node, "", &format!("session delete {id} --yes"), 0, how);
        assert_says(&node, "", &format!("--json session delete {id} --yes --ignore-not-found"), 0, how);
    }
    store_session(&ns, "conv_of_bob", 1, 4096).await.unwrap();
    let (code, shown) = ctl(&node, "", "session delete conv_of_bob --yes");
    assert!(code == 0 && !shown.contains("gateway"), "{shown}");
}
