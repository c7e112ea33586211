//! Who may use the arena for the copies of a GPU. `python/tests/test_gpu_direct.py` tests the copies.

use kvkeep_core::{Durability, InstanceId};
use kvkeep_proto::v1;
use kvkeep_proto::v1::envelope::Message;
use kvkeep_tests::raw_block::RawBlock;
use kvkeep_tests::{Node, Options, layouts, payload, raw};

const WRITER: &str = "the-token-of-the-writer-of-acme";
const READER: &str = "the-token-of-the-reader-of-acme";
const STRANGER: &str = "the-token-of-another-tenant";

async fn answer(connection: &mut RawBlock, message: Message) -> Option<Message> {
    connection.call(message).await.unwrap().message
}

#[tokio::test]
async fn files_are_for_their_tenant_on_this_host_and_only_writers_may_change_them() {
    let tokens = vec![format!("acme {WRITER} write"), format!("acme {READER} read"), format!("other {STRANGER} write")];
    let node = Node::start(Options { tokens, ..Options::default() });
    let client = node.client_with(|config| config.token = Some(WRITER.into())).await;
    let ns = super::namespace(&client, &layouts::plain(4096)).await;
    super::store(&ns, &payload::prefix(1, 1), 4096, Durability::Cached).await;
    let connect = async |mut connection: RawBlock, token: &str| {
        let hello = v1::HelloRequest { token: token.into(), ..raw::hello(InstanceId(rand::random())) };
        answer(&mut connection, Message::Hello(hello)).await.unwrap();
        connection
    };
    let list =
        async |connection: &mut RawBlock| match answer(connection, Message::ListFiles(v1::ListFilesRequest::default()))
            .await
        {
            Some(Message::ListFilesReply(reply)) => Some((reply.files, reply.writable)),
            _ => None,
        };
    let file = list(&mut connect(RawBlock::unix(&node).await, WRITER).await).await.unwrap().0[0];
    for (token, listed, may_read, may_write) in [
        (WRITER, (vec![file], true), true, true),
        (READER, (vec![file], false), true, false),
        (STRANGER, (vec![], true), false, false),
    ] {
        let mut local = connect(RawBlock::unix(&node).await, token).await;
        assert_eq!(list(&mut local).await, Some(listed), "{token}");
        for (writable, is_allowed) in [(false, may_read), (true, may_write)] {
            let opened = answer(&mut local, Message::OpenFile(v1::OpenFileRequest { file, writable })).await;
            assert_eq!(opened.is_some(), is_allowed, "{token}, writable: {writable}");
        }
        let get =
            v1::GetRequest { handle: Some(kvkeep_client::convert::handle_to_proto(ns.handle)), ..Default::default() };
        let located =
            answer(&mut local, Message::Locate(v1::LocateRequest { get: Some(get), ..Default::default() })).await;
        assert_eq!(located.is_some(), may_read, "{token}");
    }
}

#[tokio::test]
async fn clients_over_tcp_learn_of_no_files() {
    let node = Node::start(Options::default());
    let mut remote = RawBlock::tcp(&node).await.greeted(InstanceId([1; 16])).await;
    assert_eq!(answer(&mut remote, Message::ListFiles(v1::ListFilesRequest::default())).await, None);
}
