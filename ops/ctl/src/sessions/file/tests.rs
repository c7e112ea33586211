//! Tests of session files: complete, truncated, corrupted and wrong ones, and an import that fails in the middle.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Seek as _, Write as _};
use std::os::unix::fs::FileExt as _;

use bytes::Bytes;
use kvkeep_client::{Call, ErrorKind as ClientErrorKind};
use kvkeep_core::ids::{GroupId, RankId};
use kvkeep_core::{Durability, Error, ErrorKind, MissReason};
use kvkeep_tests::layouts;
use kvkeep_tests::node::{Node, Options};
use proptest::prelude::*;

use super::tar_file::{Block, Content, Counts, MAX_BLOCKS, Manifest, Reader, Session, Writer, within_limits};
use super::*;
use crate::key::KeyArg;
use crate::output::Output;

/// A session of four blocks, of which the last one is missing. Each block has two parts (ranks) of a group that needs every
/// block, and one of a sliding window. Every second block also has a state.
fn manifest() -> Manifest {
    let session = Session {
        id: "conversation".to_owned(),
        durability: Durability::Durable,
        closed: false,
        ttl_ms: 3_600_000,
        priority: -1,
        pinned: None,
        finished: false,
        attributes: BTreeMap::from([("user".to_owned(), "u".to_owned())]),
        tokens: 70,
        created_unix_ms: 1000,
        changed_unix_ms: 2000,
    };
    let mut manifest = Manifest::new("n".to_owned(), layouts::hybrid(512), "r1".to_owned(), session);
    manifest.tokens = 70;
    manifest.content = vec![Content { first_token: 30, tokens: 5, id: KeyArg(Bytes::from_static(b"\0image")) }];
    manifest.blocks = (0..4).map(|i| Block { key: Some(KeyArg(vec![i; 16].into())), ..Block::default() }).collect();
    manifest.blocks[3].missing = Some(MissReason::Evicted.word().to_owned());
    manifest
}

/// Writes a file with those parts of the first three blocks that `keep` selects by block and group.
fn write(mut manifest: Manifest, keep: impl Fn(u32, u16) -> bool) -> (File, Manifest) {
    let file = tempfile::tempfile().unwrap();
    let mut writer = Writer::new(file.try_clone().unwrap(), 2, None).unwrap();
    manifest.tokens_crc32 = writer.tokens(&(0..70).collect::<Vec<_>>()).unwrap();
    for index in 0..3 {
        let parts: Vec<_> = manifest.layout.parts_at(index).filter(|(group, _)| keep(index, group.0)).collect();
        for (group, rank) in parts {
            let part = writer.part(index, group, rank, &payload(index, group, rank)).unwrap();
            manifest.blocks[index as usize].parts.push(part);
        }
    }
    let bytes = writer.finish(&manifest).unwrap();
    assert_eq!(bytes, file.metadata().unwrap().len());
    (file, manifest)
}

fn payload(index: u32, group: GroupId, rank: RankId) -> Vec<u8> {
    vec![(index as u8) << 4 | (group.0 as u8) << 1 | rank.0 as u8; 512]
}

type Contents = (Manifest, Vec<u32>, Vec<Vec<u8>>);

fn open(file: &File) -> Result<Reader, Error> {
    let mut file = file.try_clone().unwrap();
    file.rewind().unwrap();
    Reader::open(file, None)
}

fn read(file: &File) -> Result<Contents, Error> {
    let reader = open(file)?;
    let blocks = (0..).zip(&reader.manifest.blocks);
    let parts = blocks.flat_map(|(index, block)| block.parts.iter().map(move |part| (index, part)));
    let parts = parts.map(|(index, part)| reader.part(index, part)).collect::<Result<_, _>>()?;
    Ok((reader.manifest.clone(), reader.tokens()?, parts))
}

#[test]
fn a_file_comes_back_as_it_went_and_any_tar_lists_it() {
    let (mut file, manifest) = write(manifest(), |_, _| true);
    let (read, tokens, parts) = read(&file).unwrap();
    assert_eq!((&read, tokens), (&manifest, (0..70).collect()));
    assert_eq!(manifest.counts(), Counts { missing: 1, incomplete: 0, parts: 10, bytes: 5120 });
    assert_eq!(manifest.usable(), 3);
    assert_eq!(parts[3], payload(1, GroupId(0), RankId(0)));

    file.rewind().unwrap();
    let listed = std::process::Command::new("tar").args(["tf", "-"]).stdin(file).output().unwrap();
    let listed = String::from_utf8(listed.stdout).unwrap();
    assert!(listed.starts_with("tokens.u32\nblocks/0000000/0.0\nblocks/0000000/0.1\nblocks/0000000/1.0\n"), "{listed}");
    assert!(listed.ends_with("blocks/0000002/1.0\nmanifest.json\nmanifest.json.crc32\n"), "{listed}");
}

#[test]
fn a_block_without_a_part_that_every_block_needs_ends_what_is_usable() {
    let (_, without_window) = write(manifest(), |index, group| (index, group) != (1, 1));
    assert_eq!((without_window.counts().incomplete, without_window.usable()), (1, 3));
    let (_, without_attention) = write(manifest(), |index, group| (index, group) != (1, 0));
    assert_eq!((without_attention.counts().incomplete, without_attention.usable()), (1, 1));
    let mut without_key = without_window;
    without_key.blocks[0].key = None;
    assert_eq!((without_key.counts().missing, without_key.usable()), (2, 0));
}

#[test]
fn every_changed_byte_is_refused_or_changes_nothing_and_every_cut_is_refused() {
    let (file, _) = write(manifest(), |_, _| true);
    let whole = read(&file).unwrap();
    let bytes = file.metadata().unwrap().len();
    let mut refused = 0;
    for at in 0..bytes {
        let mut byte = [0];
        file.read_exact_at(&mut byte, at).unwrap();
        file.write_all_at(&[byte[0] ^ 1 << (at % 8)], at).unwrap();
        match read(&file) {
            Ok(contents) => assert_eq!(contents, whole, "byte {at}"),
            Err(_) => refused += 1,
        }
        file.write_all_at(&byte, at).unwrap();
    }
    assert!(refused > 10 * 1024, "{refused} of {bytes}");
    // Two empty records of 512 bytes end a tar file. The last checksum fills the nine bytes at the start of the record before.
    let needed = bytes - 1024 - 512 + 9;
    for length in (0..needed).rev() {
        file.set_len(length).unwrap();
        assert!(read(&file).is_err(), "{length} of {bytes}");
    }
}

#[test]
fn other_files_versions_and_contradictions_are_refused_by_name() {
    let refused = |manifest| read(&write(manifest, |_, _| true).0).unwrap_err().to_string();
    let message = refused(Manifest { kvkeep_session: 2, ..manifest() });
    assert!(message.contains("version=2"), "{message}");
    let mut other = manifest();
    other.blocks[3].parts = write(manifest(), |_, _| true).1.blocks[0].parts.iter().rev().copied().collect();
    assert!(refused(other).contains("out of order"));
    let mut other = manifest();
    other.layout.groups.truncate(1);
    other.blocks[3].parts = write(manifest(), |_, _| true).1.blocks[0].parts.clone();
    assert!(refused(other).contains("no such group"));
    // The gateway's longest history, after a last turn with its largest request and answer.
    assert!(within_limits(0, ((256 + 64 + 64) << 20) / 4).is_ok());
    assert_eq!(within_limits(MAX_BLOCKS + 1, 0).unwrap_err().kind(), ErrorKind::TooLarge);

    let mut file = tempfile::tempfile().unwrap();
    assert!(read(&file).unwrap_err().to_string().contains("no session backup"), "an empty file");
    file.write_all(&[b'x'; 4096]).unwrap();
    assert!(read(&file).unwrap_err().to_string().contains("`kvkeep session export`"));
}

#[test]
fn a_manifest_without_the_optional_fields_is_read() {
    let mut json = serde_json::to_value(manifest()).unwrap();
    json.as_object_mut().unwrap().remove("shared_namespace").unwrap();
    for field in ["pinned", "finished"] {
        json["session"].as_object_mut().unwrap().remove(field).unwrap();
    }
    assert_eq!(serde_json::from_str::<Manifest>(&json.to_string()).unwrap(), manifest());
}

#[test]
fn windows_are_bounded_and_leave_nothing_out() {
    let parts = [WINDOW_BYTES * 2, 1, WINDOW_BYTES - MIN_PART_BYTES, 1, WINDOW_BYTES];
    let lengths: Vec<_> = windows(&parts, |n| *n).map(<[_]>::len).collect();
    assert_eq!(lengths, [1, 2, 1, 1]);
    assert_eq!(windows(&[0; 3000], |n| *n).map(<[_]>::len).collect::<Vec<_>>(), [1024, 1024, 952]);
    assert_eq!(windows(&[], |n| *n).count(), 0);
}

proptest! {
    #[test]
    fn arbitrary_bytes_are_refused(bytes in proptest::collection::vec(any::<u8>(), 0..2000)) {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(&bytes).unwrap();
        prop_assert!(read(&file).is_err());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_that_fails_half_way_leaves_no_session() {
    let node = Node::start(Options::default());
    let client = node.client().await;
    let ns = client.register_namespace("n", &layouts::hybrid(512), "r1").await.unwrap();
    let (sessions, call, bar) = (ns.sessions(), Call::default(), Bar::new(Output { json: true }));
    let mut outside = manifest();
    outside.content[0].first_token = 69;
    for (manifest, id) in [(outside, "a"), (manifest(), "b")] {
        let reader = open(&write(manifest, |_, _| true).0).unwrap();
        let imported = import::import(&Destination::Among(sessions.clone()), id, &reader, false, &call, &bar).await;
        if id == "b" {
            let imported = imported.unwrap();
            assert_eq!((imported.created, imported.blocks, imported.session.blocks), (true, 3, 3));
            continue;
        }
        assert_eq!(imported.unwrap_err().kind, "invalid_argument");
        let e = sessions.get(id, &call).await.unwrap_err();
        assert_eq!(e.kind(), ClientErrorKind::Refused(ErrorKind::UnknownSession));
    }
}
