//! Archives with objects that cannot be read, and folders that are not mounted. `s3` has slow storage.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use kvkeep_client::Call;
use kvkeep_tests::{Node, Options};
use kvkeep_waiting::eventually;

use crate::support::*;

/// Returns a wrapper with which a node cannot read this file. Root can read any file, unless it gives up that right.
fn without_root_rights(forbidden: &Path) -> Vec<String> {
    let wrapper = ["setpriv", "--bounding-set=-dac_override,-dac_read_search", "--inh-caps=-all"].map(String::from);
    if fs::read(forbidden).is_ok() { wrapper.into() } else { Vec::new() }
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_object_or_key_affects_only_its_session_and_is_read_when_it_is_accessible_again() {
    let vault = Vault::new();
    let call = Call::default();
    vault.set_keys("a");
    let old = Node::start(vault.encrypted_options());
    let (private, ..) = engine(&old).await.sessions().open_private("private", &durable(), &call).await.unwrap();
    extend(&private, "private", 1, 0..4).await.unwrap();
    archived(&old).await;
    let key = vault.files("keys").remove(0);
    let ns = engine(&old).await;
    session(&ns, "healthy", 2, 4).await;
    session(&ns, "cold", 3, 4).await;
    archived(&old).await;
    let before = vault.files("sessions");
    extend(&ns, "cold", 3, 4..8).await.unwrap();
    archived(&old).await;
    drop(old);
    let object = vault.files("sessions").into_iter().find(|path| !before.contains(path)).unwrap();
    [&key, &object].iter().for_each(|path| set_mode(path, 0));
    let wrapper = without_root_rights(&key);

    let node = Node::start(Options { wrapper, ..vault.encrypted_options() });
    let ns = engine(&node).await;
    let (code, restored) = ctl(&node, "archive restore --all");
    assert_eq!((code, &restored["restored_sessions"]), (1, &1.into()), "{restored}");
    let refused = ns.sessions().open("cold", &durable(), &call).await.unwrap_err();
    assert!(refused.to_string().contains("storage class"), "no older state takes its place: {refused}");
    extend(&ns, "healthy", 2, 4..6).await.unwrap();
    archived(&node).await;
    reported(&node, "objects cannot be read").await;
    assert!(ctl(&node, "archive fsck --verify").1.to_string().contains(object.file_name().unwrap().to_str().unwrap()));
    vault.set_keys("ba");
    assert!(ctl(&node, "encryption rotate").1.to_string().contains("keep the old keys"));

    [&key, &object].iter().for_each(|path| set_mode(path, 0o600));
    eventually("the objects are read", async || ctl(&node, "archive status").0 == 0).await;
    ask(&node, "archive restore --all");
    assert_session(&ns, "cold", &[(3, 0..8)]).await;
    assert_session(&ns.sessions().open_private("private", &durable(), &call).await.unwrap().0, "private", &[(1, 0..4)])
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_namespace_under_a_foreign_master_key_does_not_stop_the_uploads_of_others() {
    let vault = Vault::new();
    vault.set_keys("a");
    let node = Node::start(vault.encrypted_options());
    let ns = engine(&node).await;
    session(&ns, "a", 1, 4).await;
    archived(&node).await;
    let foreign = Vault::new();
    foreign.set_keys("b");
    let other = Node::start(foreign.encrypted_options());
    session(&other_tenant(&other).await, "b", 2, 4).await;
    archived(&other).await;
    drop(other);
    let folder = fs::read_dir(foreign.path("archive/v1")).unwrap().next().unwrap().unwrap();
    fs::rename(folder.path(), vault.path("archive/v1").join(folder.file_name())).unwrap();
    reported(&node, "another master key").await;
    extend(&ns, "a", 1, 4..8).await.unwrap();
    archived(&node).await;
    assert_eq!(copies(&node), ["a current 8"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_folder_that_is_not_mounted_is_reported_and_stays_empty() {
    let vault = Vault::new();
    let mut node = Node::start(vault.options());
    session(&engine(&node).await, "a", 1, 4).await;
    archived(&node).await;
    vault.unmount();
    fs::create_dir(vault.path("archive")).unwrap();
    // After a restart, the node cannot know that an id is unused.
    for (id, prefix) in [("b", 2), ("c", 3)] {
        if id == "c" {
            engine(&node).await.sessions().open_unused(id, &durable(), &Call::default()).await.unwrap();
        }
        session(&engine(&node).await, id, prefix, 4).await;
        reported(&node, "mount it").await;
        node.kill();
        node.restart();
    }
    assert_eq!(fs::read_dir(vault.path("archive")).unwrap().count(), 0);

    fs::create_dir(vault.path("archive/v1")).unwrap();
    archived(&node).await;
    assert_eq!(copies(&node), ["a current 4", "b current 4", "c current 4"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rotation_finishes_although_the_keys_take_longer_than_any_call() {
    const KEYS: u64 = 30;
    let vault = Vault::new();
    vault.set_keys("a");
    let mut node = Node::start(vault.encrypted_options());
    let ns = engine(&node).await;
    for id in 0..KEYS {
        ns.sessions().open_private(&id.to_string(), &durable(), &Call::default()).await.unwrap();
    }
    archived(&node).await;
    node.terminate().await;
    let sections = node.options().sections.replace("requests_per_s = 2000", "requests_per_s = 25");
    let limits = "max_deadline_ms = 1000\ndefault_deadline_ms = 1000".into();
    *node.options_mut() = Options { sections, limits, ..node.options().clone() };
    vault.set_keys("ba");
    node.restart();
    for command in ["encryption rotate", "encryption status"] {
        let keys = &ask(&node, command)["master_keys"];
        assert_eq!([&keys[0]["archive_keys"], &keys[1]["archive_keys"]], [KEYS, 0], "{command}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bad_name_or_an_unreadable_subfolder_affects_only_itself() {
    let vault = Vault::new();
    let call = Call::default();
    vault.set_keys("a");
    let old = Node::start(vault.encrypted_options());
    let ns = engine(&old).await;
    session(&ns, "hidden", 1, 4).await;
    archived(&old).await;
    let object = vault.files("sessions").remove(0);
    session(&ns, "healthy", 2, 4).await;
    archived(&old).await;
    drop(old);
    let folder = object.parent().unwrap();
    fs::write(folder.with_file_name("two\nlines"), "").unwrap();
    set_mode(folder, 0);

    let node = Node::start(Options { wrapper: without_root_rights(&object), ..vault.encrypted_options() });
    reported(&node, "cannot be read").await;
    let ns = engine(&node).await;
    assert_eq!(ctl(&node, "archive restore --all").1["restored_sessions"], 1);
    extend(&ns, "healthy", 2, 4..6).await.unwrap();
    archived(&node).await;
    let refused = ns.sessions().open("hidden", &durable(), &call).await.unwrap_err();
    assert!(refused.to_string().contains("cannot be listed"), "no empty session takes its place: {refused}");
    let problems = ctl(&node, "archive fsck").1.to_string();
    assert!(problems.contains("cannot be listed") && problems.contains("lines"), "{problems}");
    ask(&node, "archive prune --yes");

    set_mode(folder, 0o700);
    ask(&node, "archive restore --all");
    assert_session(&ns, "hidden", &[(1, 0..4)]).await;
}
