//! A node with several NVMe folders.

use std::fs;

use bytes::Bytes;
use kvkeep_client::{Call, LookupQuery, Namespace};
use kvkeep_core::Durability;
use kvkeep_tests::drives::{folder, lose, segments, use_drives};
use kvkeep_tests::powercut::{Fails, PowerCut};
use kvkeep_tests::{Node, Options, layouts, leaks, payload};
use kvkeep_waiting::eventually;

const BYTES: usize = 200_000;

async fn namespace(node: &Node) -> Namespace {
    super::namespace(&node.client().await, &layouts::plain(BYTES as u64)).await
}

/// Returns a stopped node with 40 durable blocks on four drives.
async fn with_blocks() -> (Node, Vec<Bytes>) {
    let mut node = Node::new(Options::default());
    let keys = payload::prefix(1, 40);
    use_drives(&mut node, &[0, 1, 2, 3]);
    node.restart();
    super::store(&namespace(&node).await, &keys, BYTES, Durability::Durable).await;
    node.terminate().await;
    (node, keys)
}

#[tokio::test]
async fn a_missing_drive_stops_the_start_and_giving_it_up_loses_only_its_blocks() {
    let (mut node, keys) = with_blocks().await;
    assert!(leaks::names(&node.segments_dir()).is_empty());
    let away = node.beside("away");
    fs::rename(folder(&node, 2), &away).unwrap();
    assert!(node.try_restart().unwrap_err().contains("drive-2"));
    use_drives(&mut node, &[0, 1, 3]);
    assert!(node.try_restart().unwrap_err().contains("--forget-lost-blocks"));
    node.options_mut().arguments = vec!["--forget-lost-blocks".into()];
    node.restart();
    let ns = namespace(&node).await;
    assert_eq!(super::found(&ns, &keys, BYTES).await, 30);

    // The other drives grow, and one of them gets the number of the lost segment.
    let more = payload::prefix(2, 400);
    super::store(&ns, &more, BYTES, Durability::Durable).await;
    node.terminate().await;
    fs::rename(&away, folder(&node, 2)).unwrap();
    use_drives(&mut node, &[0, 1, 2, 3]);
    assert!(node.try_restart().unwrap_err().contains("two drives have a segment of the same name"));
    segments(&node, 2).into_iter().for_each(|segment| fs::remove_file(segment).unwrap());
    node.restart();
    assert_eq!(super::found(&namespace(&node).await, &more, BYTES).await, more.len());
}

#[tokio::test]
async fn drives_can_be_added_to_a_data_folder_and_segments_moved_between_them() {
    let mut node = Node::start(Options::default());
    let keys = payload::prefix(1, 40);
    super::store(&namespace(&node).await, &keys[..20], BYTES, Durability::Durable).await;
    node.terminate().await;
    use_drives(&mut node, &[0, 1]);
    node.restart();
    super::store(&namespace(&node).await, &keys[20..], BYTES, Durability::Durable).await;
    assert_eq!([segments(&node, 0).len(), segments(&node, 1).len(), leaks::names(&node.segments_dir()).len()], [1; 3]);

    let mut other = Node::new(Options { nvme: node.options().nvme.clone(), ..Options::default() });
    assert!(other.try_restart().unwrap_err().contains("another server uses this folder"));

    node.terminate().await;
    for segment in segments(&node, 1) {
        fs::rename(&segment, segments(&node, 0)[0].with_file_name(segment.file_name().unwrap())).unwrap();
    }
    use_drives(&mut node, &[0]);
    node.restart();
    assert_eq!(super::found(&namespace(&node).await, &keys, BYTES).await, keys.len());
}

#[tokio::test]
async fn the_blocks_of_a_drive_that_cannot_be_read_miss_and_return_with_it() {
    let (mut node, keys) = with_blocks().await;
    node.restart();
    let (ns, [segment]) = (namespace(&node).await, &segments(&node, 1)[..]) else { panic!("a drive has one segment") };
    let bytes = fs::read(segment).unwrap();
    lose(&node, 1);
    assert_eq!(super::found(&ns, &keys, BYTES).await, 30);
    let query = LookupQuery { statuses: true, ..LookupQuery::of(keys.clone()) };
    eventually("lookups miss the lost blocks", async || {
        ns.lookup(&query, &Call::default()).await.unwrap().tiers.iter().flatten().count() == 30
    })
    .await;
    let more = payload::prefix(2, 20);
    super::store(&ns, &more, BYTES, Durability::Durable).await;
    assert_eq!(fs::metadata(segment).unwrap().len(), 0, "the lost drive was written to");
    node.terminate().await;
    fs::write(segment, bytes).unwrap();
    node.restart();
    assert_eq!(super::found(&namespace(&node).await, &[keys, more].concat(), BYTES).await, 60);
}

#[tokio::test]
async fn durable_puts_succeed_although_one_drive_fails_its_writes_or_flushes() {
    for fails in [Fails::Write, Fails::Flush] {
        let mut node = Node::new(Options::default());
        let power = match PowerCut::under(&mut node) {
            Ok(power) => power,
            Err(why) => return kvkeep_tests::skipped(why),
        };
        // The shim watches only the data folder.
        let folders = ["one", "two"].map(|name| node.data_dir().join(name));
        folders.iter().for_each(|folder| fs::create_dir_all(folder).unwrap());
        node.options_mut().nvme = format!("dirs = {folders:?}");
        power.may_fail(&mut node, "/two/");
        node.restart();
        let ns = namespace(&node).await;
        let keys = payload::prefix(1, 30);
        super::store(&ns, &keys[..10], BYTES, Durability::Durable).await;
        power.fail(fails, true);
        super::store(&ns, &keys[10..], BYTES, Durability::Durable).await;
        assert!(node.log().contains("a drive has failed"));
        node.kill();
        power.fail(fails, false);
        super::restart::forget_memory(&node);
        node.restart();
        assert_eq!(super::found(&namespace(&node).await, &keys, BYTES).await, keys.len());
    }
}

#[tokio::test]
async fn durable_puts_avoid_a_drive_whose_files_were_deleted() {
    let (mut node, _) = with_blocks().await;
    node.restart();
    fs::remove_dir_all(folder(&node, 1)).unwrap();
    let keys = payload::prefix(2, 20);
    super::store(&namespace(&node).await, &keys, BYTES, Durability::Durable).await;
    node.kill();
    assert!(!folder(&node, 1).exists());
    super::restart::forget_memory(&node);
    use_drives(&mut node, &[0, 2, 3]);
    node.options_mut().arguments = vec!["--forget-lost-blocks".into()];
    node.restart();
    assert_eq!(super::found(&namespace(&node).await, &keys, BYTES).await, keys.len());
}

#[tokio::test]
async fn no_segment_is_created_below_the_mount_point_of_a_drive_that_vanishes_meanwhile() {
    let mut node = Node::new(Options::default());
    let shim = match PowerCut::under(&mut node) {
        Ok(shim) => shim,
        Err(why) => return kvkeep_tests::skipped(why),
    };
    use_drives(&mut node, &[0, 1]);
    node.restart();
    let (ns, keys) = (namespace(&node).await, payload::prefix(1, 20));
    let (drive, away) = (folder(&node, 0), node.beside("away"));
    shim.hold("create", "segment-");
    let unmount = async {
        shim.held().await;
        fs::rename(&drive, &away).unwrap();
        // A start without the drive leaves this folder behind.
        fs::create_dir_all(drive.join("kvkeep-segments")).unwrap();
        shim.release();
    };
    tokio::join!(super::store(&ns, &keys, BYTES, Durability::Durable), unmount);
    node.kill();
    assert_eq!(segments(&node, 0), [] as [&std::path::Path; 0]);
    super::restart::forget_memory(&node);
    fs::remove_dir_all(&drive).and_then(|()| fs::rename(&away, &drive)).unwrap();
    node.restart();
    assert_eq!(super::found(&namespace(&node).await, &keys, BYTES).await, keys.len());
}

#[tokio::test]
async fn after_the_loss_of_the_data_folder_the_error_names_what_to_remove_from_each_drive() {
    let (mut node, _) = with_blocks().await;
    fs::remove_dir_all(node.data_dir()).unwrap();
    node.options_mut().arguments = vec!["--forget-lost-blocks".into()];
    let error = node.try_restart().unwrap_err();
    for segments in (0..4).map(|drive| folder(&node, drive).join("kvkeep-segments")) {
        assert!(error.contains(segments.to_str().unwrap()), "{error}");
        fs::remove_dir_all(segments).unwrap();
    }
    fs::remove_dir_all(node.data_dir().join("nvme")).unwrap();
    node.restart();
}
