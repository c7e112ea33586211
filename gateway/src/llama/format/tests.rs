use std::io::Write as _;

use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::*;
use crate::seeds::seeds;

const BLOCK: usize = 4;

/// A model of an engine, which writes files field by field.
#[derive(Clone, Debug)]
struct Writer {
    version: u32,
    is_wrapped: bool,
    streams: u32,
    stream: u32,
    extension: usize,
    layers: u32,
    has_values: bool,
    is_transposed: bool,
    state: Vec<u8>,
    /// The position of each cell.
    positions: Vec<u32>,
}

impl Writer {
    fn random(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut positions: Vec<_> = (0..rng.random_range(BLOCK as u32..30)).collect();
        let ordered = rng.random_range(0..=positions.len());
        positions[ordered..].shuffle(&mut rng);
        let streams = rng.random_range(1..4);
        Self {
            version: VERSIONS[rng.random_range(0..VERSIONS.len())],
            is_wrapped: rng.random(),
            streams,
            stream: rng.random_range(0..streams),
            extension: EXTENSIONS[rng.random_range(0..EXTENSIONS.len())],
            layers: rng.random_range(1..4),
            has_values: rng.random_bool(0.8),
            is_transposed: rng.random(),
            state: (0..rng.random_range(0..2) * 40).map(|_| rng.random()).collect(),
            positions,
        }
    }

    fn bytes(&self) -> Vec<u8> {
        let count = self.positions.len() as u32;
        let mut list: Vec<_> = (100..100 + count).collect();
        if self.is_wrapped {
            list = [vec![u32::MAX, 1, count], list, vec![0]].concat();
        }
        let mut fields = [vec![0x6767_7371, self.version, list.len() as u32], list, vec![self.streams]].concat();
        fields.extend((0..self.stream).map(|_| 0).chain([count]));
        for &position in &self.positions {
            fields.extend([position, 1]);
            fields.extend((0..self.extension as u32 / 4).map(|n| position + n));
            fields.push(self.stream);
        }
        fields.extend([self.is_transposed.into(), self.layers]);
        if self.version == 4 {
            fields.extend([64, 0]);
        }
        for plane in 0..self.layers * if self.has_values { 2 } else { 1 } {
            let value = |position: u32, row: u32| plane << 16 | position << 8 | row;
            if self.is_transposed && plane >= self.layers {
                fields.extend([0, 4, 3]);
                fields.extend((0..3).flat_map(|row| self.positions.iter().map(move |p| value(*p, row))));
            } else {
                fields.extend([0, 12, 0]);
                fields.extend(self.positions.iter().flat_map(|p| (0..3).map(move |row| value(*p, row))));
            }
        }
        fields.extend((self.stream + 1..self.streams).map(|_| 0));
        [to_bytes(&fields), self.state.clone()].concat()
    }
}

fn file_of(bytes: &[u8]) -> File {
    let mut file = File::from(rustix::fs::memfd_create("slot", rustix::fs::MemfdFlags::CLOEXEC).unwrap());
    file.write_all(bytes).unwrap();
    file
}

/// Builds a file with the first tokens of another one, from its blocks.
fn rebuild(source: &SlotFile, geometry: &Geometry, cells: Vec<u32>) -> Vec<u8> {
    let count = cells.len();
    let tokens = source.tokens[..count].to_vec();
    let built = SlotFile::create(file_of(&[]), geometry, tokens, cells, source.state_bytes()).unwrap();
    let blocks: Vec<_> = source.read_blocks(0..count, BLOCK).unwrap().into_iter().map(Bytes::from).collect();
    built.write_blocks(BLOCK, &blocks[1..]).unwrap();
    built.write_blocks(0, &blocks[..1]).unwrap();
    built.write_state(0, &source.read_state(0, usize::MAX).unwrap()).unwrap();
    let mut bytes = vec![0; built.file.metadata().unwrap().len() as usize];
    built.file.read_exact_at(&mut bytes, 0).unwrap();
    bytes
}

#[test]
fn blocks_and_state_rebuild_the_file() {
    for seed in seeds(0..300) {
        let writer = Writer::random(seed);
        let (geometry, file) = SlotFile::examine(file_of(&writer.bytes())).unwrap();
        let planes = writer.layers as usize * if writer.has_values { 2 } else { 1 };
        assert_eq!(geometry.token_bytes(), 12 * planes + writer.extension, "seed {seed}");
        assert_eq!(geometry.has_state, !writer.state.is_empty(), "seed {seed}");
        assert_eq!(
            rebuild(&file, &geometry, file.cells.clone()),
            Writer { stream: 0, ..writer }.bytes(),
            "seed {seed}"
        );
    }
}

#[test]
fn a_prefix_equals_the_file_of_a_shorter_prompt() {
    for seed in seeds(0..300) {
        let writer = Writer { state: Vec::new(), ..Writer::random(seed) };
        let (geometry, file) = SlotFile::examine(file_of(&writer.bytes())).unwrap();
        let prefix: Vec<_> = (0..(BLOCK + seed as usize % 20).min(file.tokens.len()) as u32).collect();
        let expected = Writer { stream: 0, positions: prefix.clone(), ..writer }.bytes();
        assert_eq!(rebuild(&file, &geometry, prefix), expected, "seed {seed}");
    }
}

#[test]
fn the_number_of_slots_changes_the_signature_only_with_a_state() {
    let signature = |streams, state: &[u8]| {
        let writer = Writer { streams, stream: 0, state: state.to_vec(), ..Writer::random(1) };
        SlotFile::examine(file_of(&writer.bytes())).unwrap().0.signature()
    };
    assert_eq!(signature(1, &[]), signature(3, &[]));
    assert_ne!(signature(1, &[9; 8]), signature(3, &[9; 8]));
}

#[test]
fn a_file_without_attention_layers_is_all_state() {
    let bytes = to_bytes(&[MAGIC, 2, 5, 7, 7, 7, 7, 7, 1, 4, 0, 0, 1, 0, 8, 0, 11, 12]);
    let (geometry, file) = SlotFile::examine(file_of(&bytes)).unwrap();
    assert_eq!((geometry.token_bytes(), file.state_bytes()), (0, 40));
    assert_eq!(rebuild(&file, &geometry, file.cells.clone()), bytes);
}

#[test]
fn an_unknown_version_is_refused_by_its_number() {
    for version in [0, 1, 5, 77] {
        let bytes = Writer { version, ..Writer::random(0) }.bytes();
        let error = SlotFile::examine(file_of(&bytes)).err().unwrap().to_string();
        assert!(error.contains(&format!("version {version},")), "{error}");
    }
}

#[test]
fn a_file_with_media_is_refused() {
    for list in [&[u32::MAX, 1, 2, 5, u32::MAX, 1, 1, 99][..], &[5, u32::MAX], &[u32::MAX, 2, 1, 5, 0]] {
        let bytes = to_bytes(&[&[MAGIC, 4, list.len() as u32], list, &[1, 2, 3]].concat());
        assert!(SlotFile::examine(file_of(&bytes)).is_err(), "{list:?}");
    }
}

#[test]
fn a_truncated_or_extended_file_is_refused() {
    for seed in seeds(0..10) {
        let bytes = Writer { state: Vec::new(), ..Writer::random(seed) }.bytes();
        let (geometry, _) = SlotFile::examine(file_of(&bytes)).unwrap();
        let file = file_of(&bytes);
        for length in [bytes.len() + 1].into_iter().chain((0..bytes.len()).rev()) {
            file.set_len(length as u64).unwrap();
            assert!(SlotFile::open(file.try_clone().unwrap(), &geometry).is_err(), "seed {seed}, {length} bytes");
        }
    }
}

/// Token ids, sequences and values have no redundancy, so damage to them passes. It must not move any other byte.
#[test]
fn a_damaged_field_is_refused_or_stays_in_its_place() {
    let mut refused = 0;
    for seed in seeds(0..3000) {
        let mut rng = StdRng::seed_from_u64(seed);
        let original = Writer { stream: 0, ..Writer::random(seed % 50) }.bytes();
        let (geometry, _) = SlotFile::examine(file_of(&original)).unwrap();
        let mut bytes = original.clone();
        let field = rng.random_range(0..bytes.len() / 4) * 4;
        let value: u32 = [0, 1, 2, u32::MAX, 1 << 23, rng.random()][rng.random_range(0..6)];
        bytes[field..field + 4].copy_from_slice(&value.to_le_bytes());
        drop(SlotFile::examine(file_of(&bytes)));
        match SlotFile::open(file_of(&bytes), &geometry) {
            Ok(file) => {
                let rebuilt = rebuild(&file, &geometry, file.cells.clone());
                assert!(rebuilt == bytes || rebuilt == original, "seed {seed}");
            }
            Err(_) => refused += 1,
        }
    }
    assert!(refused > 300, "{refused}");
}

#[test]
fn blocks_that_do_not_fit_the_file_are_refused() {
    let (geometry, _) = SlotFile::examine(file_of(&Writer::random(0).bytes())).unwrap();
    let create = |cells| SlotFile::create(file_of(&[]), &geometry, vec![5, 6], cells, 0);
    assert!(create(vec![1, 1]).is_err() && create(vec![0, 2]).is_err() && create(vec![0]).is_err());
    let file = create(vec![1, 0]).unwrap();
    let token = geometry.token_bytes();
    assert!(file.write_blocks(0, &[vec![0; token + 1].into()]).is_err());
    assert!(file.write_blocks(1, &[vec![0; 2 * token].into()]).is_err());
}

/// Returns a file that ends with nothing, a window or a recurrent state, and every other time with a checkpoint of it.
fn with_state(seed: u64) -> Vec<u8> {
    let writer = Writer { state: Vec::new(), has_values: true, ..Writer::random(seed) };
    let count = writer.positions.len() as u32;
    let state = match seed % 3 {
        0 => return writer.bytes(),
        1 => {
            let window = Writer { is_wrapped: false, positions: (1..count).collect(), ..writer.clone() };
            window.bytes().split_off(4 * (3 + window.positions.len()))
        }
        _ => to_bytes(&[1, count - 1, 0, 0, 1, 0, 8, 0, 11, 12]),
    };
    let head = to_bytes(&[0x504b_4353, 1, 1, count, 0, 0, count, state.len() as u32 + 8, 0, 0xaf14_3cd8, 0]);
    let checkpoint = [head, state.clone(), vec![0; 16]].concat().repeat(seed as usize % 2);
    [writer.bytes(), state, checkpoint].concat()
}

/// Does with a file whatever the gateway does with one.
fn use_file(bytes: &[u8]) -> Result<()> {
    let source = file_of(bytes);
    let (geometry, file) = SlotFile::examine(source.try_clone()?)?;
    if let Ok(caches) = spread::Caches::open(source.try_clone()?, geometry.clone()) {
        drop((caches.read_from(1), caches.write_spread(&file_of(&[]), &[7; 256])));
    }
    let blocks: Vec<_> = file.read_blocks(0..file.tokens.len(), BLOCK)?.into_iter().map(Bytes::from).collect();
    let copy = SlotFile::create(file_of(&[]), &geometry, file.tokens.clone(), file.cells.clone(), 0)?;
    copy.write_blocks(0, &blocks).and(file.shorten(&blocks[0], 1))?;
    let layout = state::StateLayout::of(&file, &geometry)?;
    let parts = layout.parse(file)?;
    drop((layout.read_sparse(&source, &geometry), layout.write_sparse(&file_of(&[]), &geometry, &parts, 64, 1)));
    for state in parts.checkpoints.iter().map(|(_, state)| state).chain([&parts.last]) {
        state.read_bytes(&parts.file, 0, usize::MAX)?;
        if layout.window_bytes().is_some() {
            let blocks = state.read(&parts.file, state.first..state.tokens, BLOCK)?;
            let window = layout.add_window(&copy, state.first)?;
            window.write(&copy, state.first, &blocks.into_iter().map(Bytes::from).collect::<Vec<_>>())?;
        }
    }
    Ok(())
}

#[test]
fn varied_slot_files_cause_no_panic() {
    let short = to_bytes(&[MAGIC, 2, 2, 7, 7, 1, 1, 0, 0, 1]);
    let parser = crate::fuzzing::Parser {
        samples: (0..24).map(with_state).chain([short]).collect(),
        mutate: |input, donor, rng| {
            let mut fields = to_numbers(input);
            let donor = to_numbers(donor);
            let at = rng.random_range(0..=fields.len());
            match (fields.get_mut(at), rng.random_range(0..6)) {
                (Some(field), 0 | 1) => *field = field.wrapping_add_signed(rng.random_range(-2..3)),
                (Some(field), 2..5) => *field = u32::MAX.unbounded_shr(rng.random_range(0..40)),
                _ => drop(fields.splice(at.., donor[rng.random_range(0..=donor.len())..].to_vec())),
            }
            to_bytes(&fields)
        },
        parse: Box::new(|bytes| use_file(bytes).is_ok()),
    };
    parser.fuzz(500);
}
