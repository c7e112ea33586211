//! An engine that uses the tier `gpu` until it is killed. `tests/node/gpu_tier.rs` starts several of them.
//!
//! ```text
//! gpu_engine ENDPOINT SEED
//! get blocks of a random prompt ─> compare every byte ─> put the others ─> print the number of hits ─> again
//! ```
//! A wrong byte is a panic. The test notices that the program has ended by itself.

use std::time::Duration;

use kvkeep_client::{Call, Client, ClientConfig, GetItem, Put, PutBlock};
use kvkeep_core::Tier;
use kvkeep_tests::gpu::{EngineMemory, Place};
use kvkeep_tests::{layouts, payload};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

const BYTES: usize = 256 << 10;
/// Number of blocks that all prompts have together. The tier has memory for fewer.
const BLOCKS: u64 = 400;
/// Maximum number of blocks in a call.
const MAX_PROMPT: u64 = 8;

#[tokio::main]
async fn main() {
    let endpoint = std::env::args().nth(1).unwrap();
    let mut rng = StdRng::seed_from_u64(std::env::args().nth(2).unwrap().parse().unwrap());
    let client = Client::connect(ClientConfig::to(endpoint)).await.unwrap();
    let namespace = client.register_namespace("gpu", &layouts::plain(BYTES as u64), "w").await.unwrap();
    let memory = EngineMemory::new(Place::Gpu, MAX_PROMPT as usize * BYTES);
    client.register(&memory.region).await.unwrap();
    let call = || Call::default().within(Duration::from_secs(5));
    loop {
        // The first blocks are used more often.
        let first = rng.random_range(0..BLOCKS).min(rng.random_range(0..BLOCKS));
        let keys: Vec<_> = (first..first + rng.random_range(1..=MAX_PROMPT)).map(|n| payload::key(1, n)).collect();
        let items: Vec<_> = keys.iter().cloned().map(GetItem::of).collect();
        let slices = memory.slices_of(keys.len(), BYTES);
        let got = namespace.get_into_region(&items, &slices, None, &call()).await.unwrap();
        let mut bytes = vec![0; keys.len() * BYTES];
        memory.read(0, &mut bytes);
        for ((key, got), bytes) in keys.iter().zip(&got).zip(bytes.chunks(BYTES)) {
            assert!(!got.is_hit() || bytes == payload::block(key, BYTES), "wrong bytes from {:?}", got.tier);
        }
        let missing: Vec<_> = (0..keys.len()).filter(|n| !got[*n].is_hit()).collect();
        for n in &missing {
            memory.write(n * BYTES, &payload::block(&keys[*n], BYTES));
        }
        let blocks = missing.iter().map(|n| PutBlock::of(keys[*n].clone(), slices[*n].clone())).collect();
        namespace.put_from(&Put { blocks, unordered: true, ..Put::default() }, &call()).await.unwrap();
        println!("{}", got.iter().filter(|got| got.is_hit() && got.tier == Some(Tier::Gpu)).count());
    }
}
