//! Connections: TLS, the Unix socket, and a connection that is used for a long time.

use bytes::Bytes;
use kvkeep_client::{Call, Client, ClientConfig, GetItem};
use kvkeep_core::{Durability, InstanceId};
use kvkeep_proto::v1;
use kvkeep_proto::v1::admin_client::AdminClient;
use kvkeep_proto::v1::blocks_client::BlocksClient;
use kvkeep_tests::{Node, Options, certificate, layouts, payload, raw, skipped};
use tonic::transport::Endpoint;

const TOKEN: &str = "acme-0123456789abcdef";

/// With TLS, only clients that trust the certificate and have the token must get access. Clients without TLS, without the
/// token or without the certificate must fail.
#[tokio::test]
async fn tls_lets_in_who_trusts_the_certificate_and_has_the_token() {
    let folder = tempfile::tempdir().unwrap();
    let (cert, key) = (folder.path().join("cert.pem"), folder.path().join("key.pem"));
    if !certificate(&cert, &key) {
        return skipped("no openssl to make a certificate");
    }
    let environment = [("KVKEEP_TLS_CERT", &cert), ("KVKEEP_TLS_KEY", &key)]
        .map(|(name, path)| (name.into(), path.display().to_string()));
    let tokens = vec![format!("acme {TOKEN}")];
    let node = Node::start(Options { tokens, environment: environment.into(), ..Options::default() });
    let config = |secure: bool, token: Option<&str>, ca: bool| ClientConfig {
        token: token.map(str::to_owned),
        ca_file: ca.then(|| cert.clone()),
        ..super::patient(format!("{}://{}", if secure { "https" } else { "http" }, node.endpoint()))
    };
    let client = Client::connect(config(true, Some(TOKEN), true)).await.unwrap();
    let namespace = super::namespace(&client, &layouts::plain(4096)).await;
    let keys = payload::prefix(1, 4);
    super::store(&namespace, &keys, 4096, Durability::Durable).await;
    assert_eq!(super::found(&namespace, &keys, 4096).await, 4);
    for (what, refused) in [
        ("without TLS", config(false, Some(TOKEN), false)),
        ("without the token", config(true, None, true)),
        ("without the certificate", config(true, Some(TOKEN), false)),
    ] {
        assert!(Client::connect(refused).await.is_err(), "{what}");
    }
}

/// On the Unix socket, the user of the server needs no token and is an administrator.
#[tokio::test]
async fn the_unix_socket_identifies_its_peer() {
    let folder = tempfile::tempdir().unwrap();
    let socket = folder.path().join("kvkeepd.sock");
    let environment = vec![("KVKEEP_UNIX_SOCKET".to_owned(), socket.display().to_string())];
    let tokens = vec![format!("acme {TOKEN}")];
    let _node = Node::start(Options { tokens, environment, ..Options::default() });
    let channel = Endpoint::from_shared(format!("unix://{}", socket.display())).unwrap().connect().await.unwrap();
    let mut admin = AdminClient::new(channel.clone());
    let before = admin.status(v1::StatusRequest::default()).await.unwrap_err();
    assert_eq!(raw::detail(&before).kind, "hello_required");
    let hello = BlocksClient::new(channel).hello(raw::hello(InstanceId([3; 16]))).await.unwrap().into_inner();
    assert_eq!(hello.tenant, "default");
    assert_eq!(admin.status(v1::StatusRequest::default()).await.unwrap().into_inner().state, "serving");
}

/// Makes 1,500 small gets on one connection, one after the other. HTTP/2 closes a connection after about 1,000 reset
/// streams, and a client resets a stream when it stops reading before the end.
#[tokio::test]
async fn thousands_of_gets_leave_the_connection_alive() {
    let node = Node::start(Options::default());
    let client = node.client().await;
    let namespace = super::namespace(&client, &layouts::plain(4096)).await;
    let keys = payload::prefix(1, 2);
    super::store(&namespace, &keys, 4096, Durability::Cached).await;
    let item: [GetItem; 1] = [GetItem::of(Bytes::clone(&keys[0]))];
    for i in 0..1500 {
        let parts = namespace.get(&item, None, &Call::default()).await.unwrap_or_else(|e| panic!("get {i}: {e}"));
        assert!(parts[0].is_hit(), "get {i}");
    }
}

/// A start must fail if the port is in use, and must leave nothing in memory.
#[tokio::test]
async fn a_start_that_fails_leaves_no_files() {
    let node = Node::start(Options::default());
    let mut second = Node::new(Options { listen: node.endpoint(), ..Options::default() });
    let said = second.try_restart().unwrap_err();
    assert!(said.contains("cannot listen"), "{said}");
    let left: Vec<_> = std::fs::read_dir(second.dram_dir()).unwrap().collect();
    assert!(left.is_empty(), "{left:?}");
}
