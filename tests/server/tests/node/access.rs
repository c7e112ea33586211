//! Roles, changes of tokens and certificates while the server runs, access to the metrics, and the audit log.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use kvkeep_client::sessions::OpenSession;
use kvkeep_client::{Call, Client, ClientConfig, Watch};
use kvkeep_core::access::TokenHash;
use kvkeep_core::{Durability, ErrorKind, InstanceId, Role};
use kvkeep_proto::v1;
use kvkeep_proto::v1::blocks_client::BlocksClient;
use kvkeep_proto::v1::envelope::Message;
use kvkeep_tests::node::{address_to_keep, binary};
use kvkeep_tests::raw_block::RawBlock;
use kvkeep_tests::{Node, Options, certificate, layouts, payload, raw, skipped};
use kvkeep_waiting::{eventually, in_time, patience};
use kvkeep_wire::stream;
use prost::Message as _;
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;
use tonic::codegen::http::uri::PathAndQuery;

pub const READER: &str = "reader-0123456789abcdef";
pub const WRITER: &str = "writer-0123456789abcdef";
pub const ROOT: &str = "root-0123456789abcdef";
pub const SCRAPER: &str = "scraper-0123456789abcdef";

/// The role that each call of the API needs. `Hello` authenticates the client.
const ROLES: [(Role, &[&str]); 3] = [
    (
        Role::Read,
        &[
            "Blocks/RegisterNamespace",
            "Blocks/Lookup",
            "Blocks/Lease",
            "Blocks/Get",
            "Blocks/Touch",
            "Blocks/Prefetch",
            "Blocks/Release",
            "Blocks/List",
            "Blocks/Explain",
            "Blocks/WatchEvents",
            "Sessions/Get",
            "Sessions/List",
            "Sessions/Manifest",
            "Sessions/Tokens",
            "Sessions/Restore",
            "Sessions/Note",
            "Admin/ListNamespaces",
        ],
    ),
    (
        Role::Write,
        &[
            "Blocks/UpdateWeights",
            "Blocks/RemoveNamespace",
            "Blocks/Put",
            "Blocks/Reserve",
            "Blocks/Write",
            "Blocks/Commit",
            "Blocks/Remove",
            "Sessions/Open",
            "Sessions/Append",
            "Sessions/Save",
            "Sessions/Fork",
            "Sessions/Truncate",
            "Sessions/Pin",
            "Sessions/Unpin",
            "Sessions/Hint",
            "Sessions/Close",
            "Sessions/Delete",
            "Admin/ReportGpu",
        ],
    ),
    (
        Role::Admin,
        &[
            "Admin/Status",
            "Blocks/Stats",
            "Admin/ListLeases",
            "Admin/Scrub",
            "Admin/Fsck",
            "Admin/ListNodes",
            "Admin/RemoveNode",
            "Admin/DrainNode",
            "Admin/RestoreNode",
            "Admin/ShowNode",
            "Admin/ClusterStatus",
            "Admin/ConfirmClock",
            "Admin/CheckRdma",
            "Admin/ListTenants",
            "Admin/SetTenantQuota",
            "Admin/RemoveTenant",
            "Admin/ArchiveStatus",
            "Admin/ListArchive",
            "Admin/RestoreArchived",
            "Admin/PruneArchive",
            "Admin/CheckArchive",
            "Admin/AcceptLoss",
            "Admin/TakeOverArchive",
            "Admin/MasterKeys",
            "Admin/DeleteKeys",
        ],
    ),
];

pub fn options() -> Options {
    let tokens = [("acme", READER, Role::Read), ("acme", WRITER, Role::Write), ("ops", ROOT, Role::Admin)];
    let line = |(tenant, token, role)| format!("{tenant} {token} {role}");
    let tokens = tokens.map(line).into_iter().chain([format!("ops {SCRAPER} metrics")]);
    Options { tokens: tokens.collect(), ..Options::default() }
}

async fn client(node: &Node, token: &str) -> Client {
    node.client_with(|c| c.token = Some(token.into())).await
}

pub fn hello(token: &str) -> v1::HelloRequest {
    v1::HelloRequest { token: token.into(), ..raw::hello(InstanceId(rand::random())) }
}

/// Opens a connection of the block protocol.
async fn block(node: &Node, token: &str) -> RawBlock {
    let mut block = RawBlock::unix(node).await;
    assert!(block.call(Message::Hello(hello(token))).await.unwrap().error.is_none());
    block
}

/// Runs `kvkeepctl token` on the tokens file of a node. Returns what it prints.
pub fn token(node: &Node, arguments: &[&str]) -> String {
    let mut command = Command::new(binary("kvkeepctl"));
    let output = command.arg("token").args(arguments).arg("--file").arg(node.beside("tokens")).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

/// Calls each method of the services with an empty request, as a client of each role.
#[tokio::test]
async fn every_call_is_refused_without_its_role() {
    let node = Node::start(options());
    let api = prost_types::FileDescriptorSet::decode(v1::FILE_DESCRIPTOR_SET).unwrap();
    let services = api.file.iter().flat_map(|file| &file.service);
    let methods =
        services.flat_map(|service| service.method.iter().map(move |m| format!("{}/{}", service.name(), m.name())));
    let methods: Vec<_> = methods.filter(|method| method != "Blocks/Hello").collect();
    assert_eq!(methods.len(), ROLES.iter().map(|(_, calls)| calls.len()).sum::<usize>(), "{methods:?}");
    for (role, secret) in [(Role::Read, READER), (Role::Write, WRITER), (Role::Admin, ROOT)] {
        let channel = raw::channel(&node).await;
        BlocksClient::new(channel.clone()).hello(hello(secret)).await.unwrap();
        let mut grpc = tonic::client::Grpc::new(channel);
        for method in &methods {
            let needed = ROLES.iter().find(|(_, calls)| calls.contains(&method.as_str()));
            let (needed, _) = needed.unwrap_or_else(|| panic!("{method} is new: add it to ROLES"));
            grpc.ready().await.unwrap();
            let path = PathAndQuery::from_maybe_shared(format!("/kvkeep.v1.{method}")).unwrap();
            let codec = tonic_prost::ProstCodec::<(), ()>::default();
            let reply = grpc.server_streaming(tonic::Request::new(()), path, codec).await;
            let is_denied = reply.is_err_and(|status| raw::detail(&status).kind == ErrorKind::Denied.word());
            assert_eq!(is_denied, !role.includes(*needed), "{method} as {role}");
        }
    }
    // The block protocol has the same roles.
    for (role, secret) in [(Role::Read, READER), (Role::Write, WRITER)] {
        let mut block = block(&node, secret).await;
        for (message, needed) in [
            (Message::Lookup(v1::LookupRequest::default()), Role::Read),
            (Message::Reserve(v1::ReserveRequest::default()), Role::Write),
            (Message::Write(v1::WriteRequest::default()), Role::Write),
            (Message::Commit(v1::CommitRequest::default()), Role::Write),
            (Message::PutFrom(v1::PutFromRequest::default()), Role::Write),
        ] {
            let reply = block.call(message.clone()).await.unwrap();
            let is_denied = reply.error.is_some_and(|error| error.kind == ErrorKind::Denied.word());
            assert_eq!(is_denied, !role.includes(needed), "{message:?} as {role}");
        }
    }
}

#[tokio::test]
async fn a_client_with_the_role_read_loads_blocks_and_changes_nothing() {
    let node = Node::start(options());
    let (reader, writer) = (client(&node, READER).await, client(&node, WRITER).await);
    let (layout, keys) = (layouts::plain(4096), payload::prefix(1, 4));
    super::is_refused(reader.register_namespace("test", &layout, "weights-1").await, ErrorKind::Denied);
    super::store(&super::namespace(&writer, &layout).await, &keys, 4096, Durability::Cached).await;
    let ns = super::namespace(&reader, &layout).await;
    assert_eq!(super::found(&ns, &keys, 4096).await, 4);
    super::is_refused(
        ns.put(&super::put_of(&payload::prefix(2, 1), 4096, Durability::Cached), &Call::default()).await,
        ErrorKind::Denied,
    );
    super::is_refused(ns.remove(&keys, &Call::default()).await, ErrorKind::Denied);
    // This token is only for the metrics.
    let config = ClientConfig { token: Some(SCRAPER.into()), ..super::patient(node.endpoint()) };
    super::is_refused(Client::connect(config).await, ErrorKind::Denied);
}

#[tokio::test]
async fn a_removed_token_ends_its_connections_and_no_others() {
    let node = Node::start(options());
    let new = token(&node, &["create", "acme"]);
    eventually("a new token is accepted", async || {
        let config = ClientConfig { token: Some(new.clone()), ..super::patient(node.endpoint()) };
        Client::connect(config).await.is_ok()
    })
    .await;
    let (mut removed, mut other) = (block(&node, &new).await, block(&node, WRITER).await);
    let watcher = client(&node, &new).await;
    let mut events = watcher.watch_events(&Watch::default(), &Call::default()).await.unwrap();
    // The old tokens are still in the file as text. Their hashes are the same tokens.
    token(&node, &["hash"]);
    token(&node, &["remove", &TokenHash::of(new.as_bytes()).id()]);
    assert!(removed.is_closed().await, "a connection of the block protocol");
    let end = async { while events.next_batch().await.is_some_and(|batch| batch.is_ok()) {} };
    in_time("a connection of gRPC ends", end).await;
    let config = ClientConfig { token: Some(new.clone()), ..super::patient(node.endpoint()) };
    super::is_refused(Client::connect(config).await, ErrorKind::Denied);
    assert!(other.call(Message::Lookup(v1::LookupRequest::default())).await.is_ok(), "the other token is unchanged");
    assert!(!fs::read_to_string(node.beside("tokens")).unwrap().contains(WRITER));
}

#[tokio::test]
async fn a_damaged_tokens_file_changes_nothing_and_is_reported() {
    let node = Node::start(options());
    let root = client(&node, ROOT).await;
    let warnings = async || root.admin().status(&Call::default()).await.unwrap().warnings;
    let good = fs::read_to_string(node.beside("tokens")).unwrap();
    for damage in ["", "acme short\n"] {
        fs::write(node.beside("tokens"), damage).unwrap();
        eventually("the damage is reported", async || warnings().await.iter().any(|w| w.contains("auth.tokens_file")))
            .await;
        let stats = root.stats(&Call::default()).await.unwrap();
        assert_eq!(stats.counters["kvkeep_reload_failures"], 1);
        client(&node, WRITER).await;
        fs::write(node.beside("tokens"), &good).unwrap();
        eventually("the repair is seen", async || warnings().await.is_empty()).await;
    }
}

/// Creates a certificate, and the settings of a node that uses it.
fn with_certificate(folder: &tempfile::TempDir) -> Option<(PathBuf, PathBuf, Options)> {
    let (cert, key) = (folder.path().join("cert.pem"), folder.path().join("key.pem"));
    let arguments = ["--tls-cert", cert.to_str()?, "--tls-key", key.to_str()?].map(str::to_owned).to_vec();
    certificate(&cert, &key).then_some((cert, key, Options { arguments, ..options() }))
}

#[tokio::test]
async fn a_new_certificate_is_used_while_clients_work() {
    let folder = tempfile::tempdir().unwrap();
    let Some((cert, key, options)) = with_certificate(&folder) else {
        return skipped("no openssl to make a certificate");
    };
    let node = Node::start(options);
    let connect = async |ca: PathBuf| {
        let endpoint = format!("https://{}", node.endpoint());
        Client::connect(ClientConfig { token: Some(WRITER.into()), ca_file: Some(ca), ..super::patient(endpoint) })
            .await
    };
    let (old, copy) = (connect(cert.clone()).await.unwrap(), folder.path().join("old.pem"));
    fs::copy(&cert, &copy).unwrap();
    let (ns, keys) = (super::namespace(&old, &layouts::plain(4096)).await, payload::prefix(1, 4));
    super::store(&ns, &keys, 4096, Durability::Cached).await;
    assert!(certificate(&cert, &key));
    eventually("the new certificate is used", async || {
        assert_eq!(super::found(&ns, &keys, 4096).await, 4, "an open connection continues");
        connect(cert.clone()).await.is_ok()
    })
    .await;
    assert!(connect(copy).await.is_err(), "the old certificate is not used any more");
    // It is valid for two days.
    let socket = format!("unix:{}", node.data_dir().join("kvkeepd.sock").display());
    let operator = Client::connect(super::patient(socket)).await.unwrap();
    let warnings = operator.admin().status(&Call::default()).await.unwrap().warnings;
    assert!(warnings.iter().any(|w| w.contains("listen.tls_cert") && w.contains("expires in 1 days")), "{warnings:?}");
}

#[tokio::test]
async fn a_certificate_that_is_not_valid_yet_does_not_replace_a_valid_one() {
    let folder = tempfile::tempdir().unwrap();
    let Some((cert, key, options)) = with_certificate(&folder) else {
        return skipped("no openssl");
    };
    let (node, old) = (Node::start(options), folder.path().join("old.pem"));
    fs::copy(&cert, &old).unwrap();
    // Only `openssl ca` can set the first day.
    let script = r#"touch index; printf '[ca]\ndatabase=index\nrand_serial=yes\npolicy=any\nx509_extensions=v3\n[any]\n[v3]\nbasicConstraints=CA:FALSE\n' >ca.cnf
        openssl req -new -key "$2" -subj /CN=kvkeep -out request
        openssl ca -batch -config ca.cnf -name ca -selfsign -keyfile "$2" -md sha256 -outdir . -preserveDN -in request -notext \
          -startdate 21000101000000Z -enddate 21010101000000Z -out "$1""#;
    let made = Command::new("sh").args(["-ec", script, "sh"]).args([&cert, &key]).current_dir(folder.path()).output();
    assert!(made.as_ref().is_ok_and(|made| made.status.success()), "{made:?}");
    eventually("the status has a warning", async || {
        let endpoint = format!("https://{}", node.endpoint());
        let config = ClientConfig { token: Some(ROOT.into()), ca_file: Some(old.clone()), ..super::patient(endpoint) };
        let status = Client::connect(config).await.unwrap().admin().status(&Call::default()).await.unwrap();
        status.warnings.iter().any(|warning| warning.contains("not valid yet"))
    })
    .await;
}

#[tokio::test]
async fn only_an_administrator_can_act_for_another_tenant() {
    let node = Node::start(options());
    let (writer, call) = (client(&node, WRITER).await, Call::default());
    let (ns, keys) = (super::namespace(&writer, &layouts::plain(4096)).await, payload::prefix(1, 4));
    super::store(&ns, &keys, 4096, Durability::Cached).await;
    ns.sessions().open("chat", &OpenSession::default(), &call).await.unwrap();

    let acting = async |token: &str, tenant: &str| {
        let config =
            ClientConfig { tenant: Some(tenant.into()), token: Some(token.into()), ..super::patient(node.endpoint()) };
        Client::connect(config).await
    };
    for (token, tenant) in [(WRITER, "ops"), (READER, "acme")] {
        super::is_refused(acting(token, tenant).await, ErrorKind::Denied);
    }
    super::is_refused(acting(ROOT, "missing").await, ErrorKind::InvalidArgument);
    let root = client(&node, ROOT).await;
    super::is_refused(root.attach(ns.handle).sessions().get("chat", &call).await, ErrorKind::UnknownNamespace);
    let acme = acting(ROOT, "acme").await.unwrap().attach(ns.handle);
    assert_eq!(acme.sessions().get("chat", &call).await.unwrap().id, "chat");
    assert_eq!(super::found(&acme, &keys, 4096).await, 4);

    // Others see only their own namespaces.
    super::namespace(&root, &layouts::plain(4096)).await;
    let tenants = async |client: &Client| {
        let all = client.admin().namespaces(&call).await.unwrap();
        all.into_iter().map(|n| n.tenant).collect::<std::collections::BTreeSet<_>>()
    };
    assert_eq!(tenants(&writer).await, ["acme".to_owned()].into());
    assert!(tenants(&root).await.is_superset(&["acme".to_owned(), "ops".to_owned()].into()));
}

/// Reads the metrics, with a token if it is not empty. Returns the whole reply.
async fn scrape(address: &str, token: &str, ca: Option<&str>) -> String {
    let address = address.replace("0.0.0.0", "127.0.0.1");
    let stream = TcpStream::connect(address).await.unwrap();
    let (mut read, mut write) = match ca {
        None => stream::tcp(stream),
        Some(ca) => {
            let connector = kvkeep_tls::Authorities::of_pem(ca).unwrap().connector();
            stream::connect_tls(&connector, "localhost".try_into().unwrap(), stream).await.unwrap()
        }
    };
    let header = if token.is_empty() { String::new() } else { format!("Authorization: Bearer {token}\r\n") };
    let request = format!("GET /metrics HTTP/1.1\r\nhost: here\r\n{header}\r\n");
    write.write_frame(request.as_bytes(), &[], None, None, || false).await.unwrap();
    let mut reply = String::new();
    read.read_to_string(&mut reply).await.unwrap();
    reply
}

#[tokio::test]
async fn metrics_beyond_loopback_need_a_token_and_use_tls() {
    let folder = tempfile::tempdir().unwrap();
    let Some((cert, _, mut options)) = with_certificate(&folder) else {
        return skipped("no openssl to make a certificate");
    };
    let address = address_to_keep().replace("127.0.0.1", "0.0.0.0");
    options.arguments.extend(["--metrics-listen".to_owned(), address.clone()]);
    let _node = Node::start(options);
    let ca = fs::read_to_string(cert).unwrap();
    for (token, status) in [(SCRAPER, "200"), (ROOT, "200"), (WRITER, "401"), ("", "401"), ("wrong", "401")] {
        let reply = scrape(&address, token, Some(&ca)).await;
        assert!(reply.starts_with(&format!("HTTP/1.1 {status} ")), "{token}: {reply}");
        assert_eq!(reply.contains("kvkeep_blocks"), status == "200", "{token}: {reply}");
    }
    // A node without tokens refuses such an address. On loopback, it needs none.
    let mut node = Node::new(Options { arguments: vec!["--metrics-listen".into(), address], ..Options::default() });
    assert!(node.try_restart().unwrap_err().contains("auth.tokens_file"));
    let address = address_to_keep();
    node.options_mut().arguments = vec!["--metrics-listen".into(), address.clone()];
    node.restart();
    assert!(scrape(&address, "", None).await.starts_with("HTTP/1.1 200 "));
}

#[tokio::test]
async fn the_audit_log_has_who_changed_what_and_no_token() {
    let node = Node::start(options());
    let (writer, call) = (client(&node, WRITER).await, Call::default());
    let ns = super::namespace(&writer, &layouts::plain(4096)).await;
    ns.sessions().open("chat", &OpenSession::default(), &call).await.unwrap();
    ns.sessions().delete("chat", &call).await.unwrap();
    ns.remove(&payload::prefix(1, 2), &call).await.unwrap();
    let id = ns.handle.namespace;
    super::is_refused(client(&node, ROOT).await.admin().remove_node(7, &call).await, ErrorKind::InvalidArgument);
    writer.remove_namespace(id, false, &call).await.unwrap();
    let wrong = "wrong-0123456789abcdef";
    let config = ClientConfig { token: Some(wrong.into()), ..super::patient(node.endpoint()) };
    super::is_refused(Client::connect(config).await, ErrorKind::Denied);
    token(&node, &["create", "acme"]);

    let log = || fs::read_to_string(node.beside("kvkeepd-1.log")).unwrap();
    let namespace = format!("namespace acme/test ({id})");
    let by = |secret: &str| format!(r#"token="{}""#, TokenHash::of(secret.as_bytes()).id());
    for (secret, call, object, result) in [
        (WRITER, "DeleteSession", format!("{namespace} session chat"), "ok"),
        (WRITER, "Remove", format!("2 blocks of {namespace}"), "ok"),
        (WRITER, "RemoveNamespace", namespace, "ok"),
        (ROOT, "RemoveNode", "node 7".to_owned(), "invalid_argument: a server cannot remove itself"),
        (wrong, "Hello", String::new(), "denied: the client has no valid token"),
    ] {
        let parts = [by(secret), format!(r#"call="{call}""#), object, format!(r#"result="{result}"#)];
        let is_entry = |line: &str| line.contains(" audit: ") && parts.iter().all(|part| line.contains(part));
        assert!(log().lines().any(is_entry), "{parts:?}\n{}", log());
    }
    eventually("the new tokens are in the log", async || log().contains(r#"call="Reload" object="auth.tokens_file"#))
        .await;
    for secret in [WRITER, ROOT, wrong] {
        assert!(!log().contains(secret));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_engine_lists_only_its_own_tenant_even_with_the_role_admin() {
    let node = Node::start(options());
    let (writer, root) = (client(&node, WRITER).await, client(&node, ROOT).await);
    writer.register_namespace("of-acme", &layouts::plain(4096), "w").await.unwrap();
    root.register_namespace("of-ops", &layouts::plain(4096), "w").await.unwrap();
    for (client, own) in [(client(&node, READER).await, "of-acme"), (root, "of-ops")] {
        let listed = kvkeep_client::engine::namespaces(client.config(), patience()).unwrap();
        assert_eq!(listed.iter().map(|n| n.name.as_str()).collect::<Vec<_>>(), [own]);
    }
}

#[tokio::test]
async fn a_note_is_set_only_with_the_role_write_and_read_only_by_its_tenant() {
    let (node, call) = (Node::start(options()), Call::default());
    let writer = super::namespace(&client(&node, WRITER).await, &layouts::plain(4096)).await;
    let reader = client(&node, READER).await.attach(writer.handle);
    assert_eq!(reader.note("owner", Some("reader"), &call).await.unwrap(), None);
    assert_eq!(writer.note("owner", Some("writer"), &call).await.unwrap().as_deref(), Some("writer"));
    assert_eq!(reader.note("owner", Some("reader"), &call).await.unwrap().as_deref(), Some("writer"));
    let stranger = client(&node, ROOT).await.attach(writer.handle);
    super::is_refused(stranger.note("owner", None, &call).await, ErrorKind::UnknownNamespace);
}

#[tokio::test]
async fn a_client_skips_a_certificate_that_it_cannot_use_and_resumes_no_session_of_a_withdrawn_authority() {
    let folders = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [Some((cert, _, mut options)), Some((other, ..))] = folders.each_ref().map(with_certificate) else {
        return skipped("no openssl to make a certificate");
    };
    let address = address_to_keep();
    options.arguments.extend(["--metrics-listen".to_owned(), address.replace("127.0.0.1", "0.0.0.0")]);
    let _node = Node::start(options);
    let file = folders[0].path().join("ca.pem");
    let unusable = "-----BEGIN CERTIFICATE-----\nQUJD\n-----END CERTIFICATE-----\n";
    fs::write(&file, fs::read_to_string(cert).unwrap() + unusable).unwrap();
    let connector = kvkeep_tls::Authorities::of_file(&file).unwrap().connector();
    let connect = async || {
        let tcp = TcpStream::connect(&address).await.unwrap();
        stream::connect_tls(&connector, "localhost".try_into().unwrap(), tcp).await
    };
    // The server's tickets arrive before its reply.
    let (mut read, mut write) = connect().await.unwrap();
    write.write_frame(b"GET /metrics HTTP/1.1\r\nhost: here\r\n\r\n", &[], None, None, || false).await.unwrap();
    read.read_to_string(&mut String::new()).await.unwrap();

    fs::copy(other, &file).unwrap();
    let refusal = connect().await.map(drop).unwrap_err().to_string();
    assert!(refusal.contains("certificate"), "{refusal}");
}
