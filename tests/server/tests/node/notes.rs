//! Notes of a namespace.

use futures_util::future::join_all;
use kvkeep_client::sessions::ListSessions;
use kvkeep_client::{Call, Namespace};
use kvkeep_core::ErrorKind;
use kvkeep_tests::powercut::{Cut, PowerCut};
use kvkeep_tests::{Node, Options, layouts};

async fn namespace(node: &Node) -> Namespace {
    super::namespace(&node.client().await, &layouts::plain(4096)).await
}

async fn note(ns: &Namespace, name: &str, value: Option<&str>) -> Option<String> {
    ns.note(name, value, &Call::default()).await.unwrap()
}

#[tokio::test]
async fn the_first_value_of_a_note_survives_a_crash_without_nvme() {
    let mut node = Node::start(Options { arguments: vec!["--no-nvme".into()], ..Options::default() });
    let ns = namespace(&node).await;
    let name = "n".repeat(64);
    let value = "v".repeat(960);
    assert_eq!(note(&ns, &name, None).await, None);
    assert_eq!(note(&ns, &name, Some(&value)).await.as_ref(), Some(&value));
    assert_eq!(note(&ns, "empty", Some("")).await.as_deref(), Some(""));
    node.kill();
    node.restart();
    let ns = namespace(&node).await;
    assert_eq!(note(&ns, &name, Some("later")).await, Some(value));
    assert_eq!(note(&ns, "empty", None).await.as_deref(), Some(""));
}

#[tokio::test]
async fn concurrent_writers_cannot_exceed_the_limits_of_notes() {
    let node = Node::start(Options::default());
    let call = Call::default();
    let ns = namespace(&node).await;
    super::is_refused(ns.note("", Some("v"), &call).await, ErrorKind::InvalidArgument);
    super::is_refused(ns.note(&"n".repeat(65), Some("v"), &call).await, ErrorKind::InvalidArgument);
    super::is_refused(ns.note("n", Some(&"v".repeat(961)), &call).await, ErrorKind::TooLarge);
    let names: Vec<_> = (0..70).map(|n| n.to_string()).collect();
    let results = join_all(names.iter().map(|name| ns.note(name, Some(name), &call))).await;
    assert_eq!(results.iter().filter(|result| result.is_ok()).count(), 64);
    for (name, result) in names.iter().zip(results) {
        let stored = note(&ns, name, None).await;
        match stored {
            Some(value) => assert_eq!((&value, result.unwrap().as_ref()), (name, Some(name))),
            None => drop(super::is_refused(result, ErrorKind::TooLarge)),
        }
    }
    let new = ns.update_weights("weights-2", &call).await.unwrap();
    assert_eq!(note(&new, "again", Some("v")).await.as_deref(), Some("v"), "notes of old weights do not count");
}

#[tokio::test]
async fn a_note_is_no_session_and_ends_with_its_weights_or_its_namespace() {
    let node = Node::start(Options::default());
    let call = Call::default();
    let old = namespace(&node).await;
    note(&old, "owner", Some("a")).await;
    let page = old.sessions().list_page(&ListSessions::default(), &Default::default(), 0, &call).await.unwrap();
    assert!(page.sessions.is_empty());
    assert_eq!(old.client().admin().fsck(false, &call).await.unwrap().sessions, 0);

    let new = old.update_weights("weights-2", &call).await.unwrap();
    assert_eq!(note(&new, "owner", None).await, None);
    super::is_refused(old.note("owner", None, &call).await, ErrorKind::StaleWeights);
    let back = new.update_weights("weights-1", &call).await.unwrap();
    assert_eq!(note(&back, "owner", Some("b")).await.as_deref(), Some("b"));

    back.client().remove_namespace(back.handle.namespace, false, &call).await.unwrap();
    assert_eq!(note(&namespace(&node).await, "owner", None).await, None);
}

#[tokio::test]
async fn a_note_survives_a_power_cut() {
    let mut node = Node::new(Options::default());
    let power = match PowerCut::under(&mut node) {
        Ok(power) => power,
        Err(why) => return kvkeep_tests::skipped(why),
    };
    node.restart();
    note(&namespace(&node).await, "owner", Some("a")).await;
    power.cut(&mut node, Cut::Everything);
    node.restart();
    assert_eq!(note(&namespace(&node).await, "owner", Some("b")).await.as_deref(), Some("a"));
}
