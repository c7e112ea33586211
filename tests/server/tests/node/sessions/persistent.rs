//! Persistent sessions.

use kvkeep_client::Call;
use kvkeep_client::sessions::{Conversation, ListSessions, OpenSession, SaveOptions, SessionKind};
use kvkeep_core::{Durability, ErrorKind};
use kvkeep_tests::powercut::{Cut, PowerCut};
use kvkeep_tests::{Node, Options, payload};

use super::super::{found, is_refused, store};
use super::{BYTES, append, namespace, sweep};

fn persistent() -> OpenSession {
    OpenSession::default().with_kind(SessionKind::Persistent)
}

#[tokio::test]
async fn a_power_cut_loses_the_blocks_of_a_cached_session_but_not_of_a_persistent_one() {
    for (kind, surviving) in [(SessionKind::Cached, 0), (SessionKind::Persistent, 40)] {
        let mut node = Node::new(Options::default());
        let power = match PowerCut::under(&mut node) {
            Ok(power) => power,
            Err(why) => return kvkeep_tests::skipped(why),
        };
        node.restart();
        let ns = namespace(&node).await;
        let keys = payload::prefix(1, 40);
        let call = Call::default();
        ns.sessions().open("a", &OpenSession::default().with_kind(kind), &call).await.unwrap();
        store(&ns, &keys[..20], BYTES, Durability::Cached).await;
        append(&ns, "a", 0, &keys[..20]).await.unwrap();
        // The engine computes lost blocks again, but appends only new ones.
        ns.remove(&keys[10..20], &call).await.unwrap();
        store(&ns, &keys[10..], BYTES, Durability::Cached).await;
        append(&ns, "a", 20, &keys[20..]).await.unwrap();
        power.cut(&mut node, Cut::Everything);
        node.restart();
        let ns = namespace(&node).await;
        assert_eq!(found(&ns, &keys, BYTES).await, surviving, "{kind:?}");
        assert_eq!(ns.sessions().get("a", &call).await.unwrap().kind(), kind);
        assert_eq!(sweep(ns.client()).await.durable_parts, 0);
    }
}

#[tokio::test]
async fn errors_call_a_persistent_session_persistent() {
    let node = Node::start(Options::default());
    let sessions = namespace(&node).await.sessions();
    let call = Call::default();
    sessions.open("a", &persistent(), &call).await.unwrap();
    let durable = OpenSession::default().with_kind(SessionKind::Durable);
    let error = is_refused(sessions.open("a", &durable, &call).await, ErrorKind::Conflict).to_string();
    assert!(error.contains("durability=persistent") && !error.contains("cached"), "{error}");
}

#[tokio::test]
async fn the_kind_and_the_attributes_of_a_session_do_not_displace_each_other() {
    let node = Node::start(Options::default());
    let sessions = namespace(&node).await.sessions();
    let call = Call::default();
    let of = |user: &str| OpenSession { attributes: [("user".into(), user.into())].into(), ..OpenSession::default() };
    for (id, open, kind, user) in [
        ("a", of("ada"), SessionKind::Cached, "ada"),
        ("a", persistent(), SessionKind::Persistent, "ada"),
        ("a", of("bob"), SessionKind::Persistent, "bob"),
        ("a", persistent(), SessionKind::Persistent, "bob"),
        ("b", of("eve").with_kind(SessionKind::Durable), SessionKind::Durable, "eve"),
        ("b", persistent(), SessionKind::Durable, "eve"),
    ] {
        let (session, _) = sessions.open(id, &open, &call).await.unwrap();
        assert_eq!((session.kind(), &*session.attributes["user"]), (kind, user), "{open:?}");
    }
    sessions.fork("a", "fork", None, &call).await.unwrap();
    let which = ListSessions::default().with_kind(SessionKind::Persistent);
    let (listed, _) = sessions.list(&which, 9, &call).await.unwrap();
    assert_eq!(Vec::from_iter(listed.iter().map(|session| &session.id)), ["a", "fork"]);
}

#[tokio::test]
async fn a_diverging_conversation_leaves_the_token_ids_in_a_branch() {
    let node = Node::start(Options::default());
    let sessions = namespace(&node).await.sessions();
    let call = Call::default();
    let mut options = SaveOptions::default();
    options.open = persistent();
    let save = async |ids| sessions.save("a", &Conversation::new(ids, Vec::new(), 16), &options, &call).await.unwrap();
    save(vec![1, 2, 3]).await;
    let branch = save(vec![1, 4]).await.branch.unwrap();
    assert_eq!(sessions.tokens_all(&branch, &call).await.unwrap().ids, [1, 2, 3]);
}

#[tokio::test]
async fn a_node_without_nvme_refuses_persistent_sessions() {
    let node = Node::start(Options { nvme: "off = true".into(), ..Options::default() });
    let opened = namespace(&node).await.sessions().open("a", &persistent(), &Call::default()).await;
    is_refused(opened, ErrorKind::InvalidArgument);
}
