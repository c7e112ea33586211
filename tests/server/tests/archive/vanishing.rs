//! Folders that vanish in the middle of a request. The shim of the power cuts holds one system call of the server meanwhile.

use std::fs;
use std::path::Path;

use kvkeep_client::Call;
use kvkeep_tests::powercut::PowerCut;
use kvkeep_tests::{Node, Options, leaks};
use kvkeep_waiting::eventually;

use crate::support::*;

/// Returns a node with the archived session `a`. `None`: there is no shim.
async fn node_with_shim(options: Options) -> Option<(Node, PowerCut)> {
    let mut node = Node::new(options);
    let shim = PowerCut::under(&mut node).inspect_err(|why| kvkeep_tests::skipped(why)).ok()?;
    node.restart();
    session(&engine(&node).await, "a", 1, 4).await;
    archived(&node).await;
    Some((node, shim))
}

/// Makes a folder vanish, given its path and another one.
type Vanish = fn(&Path, &Path);

fn rename(folder: &Path, aside: &Path) {
    fs::rename(folder, aside).unwrap();
}

fn unmount(folder: &Path, aside: &Path) {
    rename(folder, aside);
    fs::create_dir(folder).unwrap();
}

fn delete(folder: &Path, _: &Path) {
    // A heartbeat can add a file meanwhile.
    kvkeep_waiting::eventually_blocking("the folder is deleted", || fs::remove_dir_all(folder).is_ok());
}

/// The names in a folder. `None`: it does not exist.
fn contents(folder: &Path) -> Option<Vec<String>> {
    folder.exists().then(|| leaks::names(folder))
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upload_neither_recreates_a_folder_that_vanishes_under_it_nor_counts() {
    let ways: [(&str, Vanish); 4] =
        [("archive", rename), ("archive", unmount), ("archive", delete), ("archive/v1", rename)];
    for (name, vanish) in ways {
        let vault = Vault::new();
        let (folder, aside) = (vault.path(name), vault.path("aside"));
        let Some((node, shim)) = node_with_shim(vault.small_options()).await else { return };
        shim.hold("create", "/sessions/");
        extend(&engine(&node).await, "a", 1, 4..8).await.unwrap();
        shim.held().await;
        vanish(&folder, &aside);
        let left = contents(&folder);
        shim.release();
        eventually("the upload has failed", async || {
            assert_eq!(contents(&folder), left, "{name} was written to");
            node.log().lines().any(|line| line.contains("cannot store sessions") && line.contains("mount it"))
        })
        .await;
        assert_eq!(ctl(&node, "archive status").1["pending_sessions"], 1);
        assert_eq!(contents(&folder), left);
        if aside.exists() {
            rename(&aside, &folder);
            archived(&node).await;
            assert_eq!(copies(&node), ["a current 8"]);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_heartbeat_does_not_recreate_a_folder_that_vanishes_under_it() {
    let vault = Vault::new();
    let Some((mut node, shim)) = node_with_shim(vault.small_options()).await else { return };
    shim.hold("create", "/owner/");
    shim.held().await;
    vault.unmount();
    shim.release();
    node.terminate().await;
    assert_eq!(contents(&vault.path("archive")), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deletion_does_not_take_a_vanished_folder_for_a_deleted_object() {
    let vault = Vault::new();
    let Some((node, shim)) = node_with_shim(vault.small_options()).await else { return };
    let object = vault.files("sessions").remove(0);
    shim.hold("delete", object.file_name().unwrap().to_str().unwrap());
    assert!(engine(&node).await.sessions().delete("a", &Call::default()).await.unwrap());
    shim.held().await;
    vault.unmount();
    shim.release();
    let aside = vault.path("unmounted").join(object.strip_prefix(vault.path("archive")).unwrap());
    eventually("the deletion has reached the real folder", async || !aside.exists()).await;
    vault.mount();
    archived(&node).await;
    assert_eq!(vault.files("sessions"), [] as [&Path; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_listing_misses_nothing_while_the_folder_is_away_for_a_moment() {
    let vault = Vault::new();
    let sections = vault.options().sections.replace("list_interval_ms = 200", "list_interval_ms = 600000");
    let Some((node, shim)) = node_with_shim(Options { sections, ..vault.small_options() }).await else { return };
    session(&engine(&node).await, "b", 2, 4).await;
    archived(&node).await;
    let folders = vault.files("sessions").into_iter().map(|object| object.parent().unwrap().to_owned());
    let mut names: Vec<_> = folders.map(|folder| folder.file_name().unwrap().to_str().unwrap().to_owned()).collect();
    names.dedup();
    shim.hold("list", &names[0]);
    let command = std::process::Command::new(kvkeep_tests::node::binary("kvkeepctl"))
        .env_clear()
        .args(["--json", "--endpoint", &node.endpoint(), "archive", "list"])
        .stdout(std::process::Stdio::piped())
        .spawn();
    shim.held().await;
    vault.unmount();
    shim.hold("list", &names[1]);
    shim.release();
    shim.held().await;
    vault.mount();
    shim.release();
    let listed: serde_json::Value =
        serde_json::from_slice(&command.unwrap().wait_with_output().unwrap().stdout).unwrap();
    assert_eq!(listed["archived_sessions"].as_array().unwrap().len(), 2, "{listed}");
}

#[tokio::test(flavor = "multi_thread")]
async fn no_data_key_and_no_list_of_keys_is_written_below_the_mount_point_of_the_nvme_tier() {
    let (vault, call) = (Vault::new(), Call::default());
    vault.set_keys("a");
    let mut node = Node::start(Options { sections: String::new(), nvme_bytes: 64 << 20, ..vault.encrypted_options() });
    let (ns, nvme) = (engine(&node).await, node.data_dir().join("nvme"));
    let (old, ..) = ns.sessions().open_private("old", &durable(), &call).await.unwrap();
    extend(&old, "old", 1, 0..4).await.unwrap();
    eventually("the key is listed", async || nvme.join("expected-keys").exists()).await;
    unmount(&nvme, &node.beside("aside"));
    // Its key cannot be destroyed now, which the reply may say.
    let _ = old.sessions().delete("old", &call).await;
    let (new, ..) = ns.sessions().open_private("new", &durable(), &call).await.unwrap();
    let appended = extend(&new, "new", 2, 0..4).await;
    node.kill();
    assert_eq!(contents(&nvme), Some(Vec::new()));
    assert!(appended.is_err());
}
