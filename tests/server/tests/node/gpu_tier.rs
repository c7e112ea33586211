//! `kvkeep-agent serve`: blocks that stay in the memory of a GPU when engines end.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use fake_cuda::journal::{self, SubmittedCopy};
use kvkeep_agent::device::CudaDevice;
use kvkeep_client::proto::TierStats;
use kvkeep_client::region::staging::StagedDevice;
use kvkeep_client::{Call, Client, GetItem, GetResult, Namespace, Put, PutBlock, Region, Watch};
use kvkeep_core::{Durability, GroupId, RankId, Tier};
use kvkeep_tests::gpu::{BYTES, CHUNK_BYTES, EngineMemory, Place, fake_driver};
use kvkeep_tests::node::{binary, disk_folder};
use kvkeep_tests::{Node, Options, layouts, payload, rounds, seed};
use kvkeep_waiting::{eventually, eventually_blocking};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use rustix::process::{Pid, Signal, kill_process};

const ENGINES: usize = 3;

/// A process that ends with the test.
struct Killed(Child);

impl Drop for Killed {
    fn drop(&mut self) {
        // An error means that it has ended.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

struct Agent(Killed);

impl Agent {
    fn start(node: &Node, bytes: &str) -> Self {
        let socket = format!("unix:{}", node.data_dir().join("kvkeepd.sock").display());
        let mut command = Command::new(binary("kvkeep-agent"));
        command.args(["serve", "--gpu-bytes", bytes, "--endpoint", &socket]).env("LD_PRELOAD", fake_driver());
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        assert!(lines.map_while(Result::ok).any(|line| line == "kvkeep-agent is ready"), "the agent has ended");
        Self(Killed(child))
    }

    fn id(&self) -> u32 {
        self.0.0.id()
    }
}

/// The memory of another engine on the GPU.
fn new_engine(blocks: usize) -> EngineMemory {
    let memory = EngineMemory::new(Place::Gpu, blocks * BYTES);
    let device = Arc::new(CudaDevice::open(0).unwrap());
    let staged = StagedDevice::new(device, 2 * CHUNK_BYTES, CHUNK_BYTES).unwrap();
    let address = std::ptr::NonNull::new(memory.region.as_ptr()).unwrap();
    // SAFETY: the owner is the region that has the memory.
    let region = unsafe { Region::on_device(staged, address, blocks * BYTES, Box::new(memory.region.clone())) };
    EngineMemory { region, place: Place::Gpu }
}

async fn get(ns: &Namespace, engine: &EngineMemory, keys: &[bytes::Bytes]) -> Vec<GetResult> {
    let items: Vec<_> = keys.iter().cloned().map(GetItem::of).collect();
    let got = ns.get_into_region(&items, &engine.slices(keys.len()), None, &Call::default()).await.unwrap();
    let mut bytes = vec![0; keys.len() * BYTES];
    engine.read(0, &mut bytes);
    for ((key, got), bytes) in keys.iter().zip(&got).zip(bytes.chunks(BYTES)) {
        assert!(!got.is_hit() || bytes == payload::block(key, BYTES), "wrong bytes from {:?}", got.tier);
    }
    got
}

/// Gets blocks until all of them come from this tier.
async fn wait_for_tier(ns: &Namespace, engine: &EngineMemory, keys: &[bytes::Bytes], tier: Tier) {
    eventually(&format!("the blocks come from {tier:?}"), async || {
        let got = get(ns, engine, keys).await;
        if got.iter().all(|got| got.is_hit() && got.tier == Some(tier)) { Ok(()) } else { Err(got) }
    })
    .await;
}

/// Waits until the node shows this state of the tier.
async fn wait_for_state(client: &Client, is_right: impl Fn(&TierStats) -> bool) {
    eventually("the node shows the state of the tier", async || {
        let stats = client.stats(&Call::default()).await.unwrap();
        let tier = stats.tiers.into_iter().find(|tier| tier.tier() == kvkeep_client::proto::Tier::Gpu);
        if tier.as_ref().is_some_and(&is_right) { Ok(()) } else { Err(tier) }
    })
    .await;
}

async fn connected(node: &Node, engine: &EngineMemory) -> (Client, Namespace) {
    let client = node.client().await;
    assert!(client.register(&engine.region).await.unwrap());
    let ns = super::namespace(&client, &layouts::plain(BYTES as u64)).await;
    (client, ns)
}

#[tokio::test(flavor = "multi_thread")]
async fn blocks_stay_on_the_gpu_when_their_engine_ends() {
    let node = Node::start(Options::default());
    let agent = Agent::start(&node, "128MiB");
    let keys = payload::prefix(1, 8);
    {
        let engine = new_engine(8);
        let (_, ns) = connected(&node, &engine).await;
        for (n, key) in keys.iter().enumerate() {
            engine.write(n * BYTES, &payload::block(key, BYTES));
        }
        let blocks = keys.iter().cloned().zip(engine.slices(8)).map(|(key, slice)| PutBlock::of(key, slice));
        let put = Put { blocks: blocks.collect(), ..Put::default() };
        assert!(ns.put_from(&put, &Call::default()).await.unwrap().iter().all(|outcome| outcome.is_kept()));
    }
    let engine = new_engine(8);
    let (client, ns) = connected(&node, &engine).await;
    wait_for_tier(&ns, &engine, &keys, Tier::Gpu).await;

    // The status of the node shows the tier.
    wait_for_state(&client, |tier| (tier.parts, tier.used_bytes) == (8, 8 * BYTES as u64)).await;

    // A removed block is removed here, too.
    ns.remove(&keys[..1], &Call::default()).await.unwrap();
    let removed = Instant::now();
    eventually("the tier drops a removed block", async || !get(&ns, &engine, &keys[..1]).await[0].is_hit()).await;
    println!("a removed block was found for {:?}", removed.elapsed());

    // Without the agent, blocks come from the server. A new agent gets them from the engines.
    drop(agent);
    wait_for_tier(&ns, &engine, &keys[1..], Tier::Dram).await;
    let _agent = Agent::start(&node, "128MiB");
    wait_for_tier(&ns, &engine, &keys[1..], Tier::Gpu).await;
}

/// The agent does not receive what a server removes while it stops.
#[tokio::test(flavor = "multi_thread")]
async fn the_tier_is_empty_when_the_server_starts_again() {
    let mut node = Node::start(Options::default());
    let _agent = Agent::start(&node, "64MiB");
    let engine = new_engine(8);
    let keys = payload::prefix(1, 8);
    let (_, ns) = connected(&node, &engine).await;
    super::store(&ns, &keys, BYTES, Durability::Cached).await;
    wait_for_tier(&ns, &engine, &keys, Tier::Gpu).await;
    node.terminate().await;
    node.restart();
    let (client, ns) = connected(&node, &engine).await;
    wait_for_state(&client, |tier| tier.parts == 0).await;
    wait_for_tier(&ns, &engine, &keys, Tier::Gpu).await;
}

/// The numbers of events follow the clock, so those of the restarted server are below the last one that the agent has applied.
#[tokio::test(flavor = "multi_thread")]
async fn the_tier_is_not_used_before_it_follows_a_server_whose_clock_was_set_back() {
    let mut node = Node::start(Options { limits: "max_watchers = 1\n".into(), ..Options::default() });
    let agent = Agent::start(&node, "64MiB");
    let engine = new_engine(1);
    let keys = payload::prefix(1, 1);
    let (_, ns) = connected(&node, &engine).await;
    super::store(&ns, &keys, BYTES, Durability::Cached).await;
    wait_for_tier(&ns, &engine, &keys, Tier::Gpu).await;

    let process = Pid::from_child(&agent.0.0);
    kill_process(process, Signal::STOP).unwrap();
    node.kill();
    let step = node.beside("step");
    fs::write(&step, "-3600000").unwrap();
    node.options_mut().environment = vec![("KVKEEP_CLOCK_STEP_MS".into(), step.display().to_string())];
    node.restart();
    let client = node.client().await;
    let only_watcher = client.watch_events(&Watch::default(), &Call::default()).await.unwrap();
    kill_process(process, Signal::CONT).unwrap();

    let engine = new_engine(1);
    let (_, ns) = connected(&node, &engine).await;
    ns.remove(&keys, &Call::default()).await.unwrap();
    assert!(!get(&ns, &engine, &keys).await[0].is_hit(), "the tier has served a removed block");
    drop(only_watcher);
    super::store(&ns, &keys, BYTES, Durability::Cached).await;
    wait_for_tier(&ns, &engine, &keys, Tier::Gpu).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_suspended_agent_costs_no_hits_and_no_slots() {
    let node = Node::start(Options::default());
    let agent = Agent::start(&node, "64MiB");
    let engine = new_engine(8);
    let (_, ns) = connected(&node, &engine).await;
    let keys = payload::prefix(1, 8);
    super::store(&ns, &keys, BYTES, Durability::Cached).await;
    wait_for_tier(&ns, &engine, &keys, Tier::Gpu).await;
    let process = Pid::from_child(&agent.0.0);
    for _ in 0..3 {
        kill_process(process, Signal::STOP).unwrap();
        wait_for_tier(&ns, &engine, &keys, Tier::Dram).await;
        kill_process(process, Signal::CONT).unwrap();
        wait_for_tier(&ns, &engine, &keys, Tier::Gpu).await;
    }
    // Slots that nobody uses can be evicted: other blocks fill the whole memory.
    for prompt in 2..12 {
        let keys = payload::prefix(prompt, 8);
        super::store(&ns, &keys, BYTES, Durability::Cached).await;
        wait_for_tier(&ns, &engine, &keys, Tier::Gpu).await;
    }
}

/// The agent continues when the engine reads, and has not received the last changes yet.
#[tokio::test(flavor = "multi_thread")]
async fn a_get_never_returns_a_block_that_was_replaced_or_has_old_weights() {
    let node = Node::start(Options::default());
    let agent = Agent::start(&node, "64MiB");
    let engine = new_engine(1);
    let (_, ns) = connected(&node, &engine).await;
    let keys = payload::prefix(1, 1);
    let items = [GetItem::of(keys[0].clone())];
    let process = Pid::from_child(&agent.0.0);
    let mut rng = StdRng::seed_from_u64(seed("gpu_tier"));
    for round in 0..20 {
        super::store(&ns, &keys, BYTES, Durability::Cached).await;
        wait_for_tier(&ns, &engine, &keys, Tier::Gpu).await;
        kill_process(process, Signal::STOP).unwrap();
        ns.remove(&keys, &Call::default()).await.unwrap();
        let other = payload::part(&keys[0], GroupId(0), RankId(0), round + 1, BYTES);
        let put = Put { blocks: vec![PutBlock::of(keys[0].clone(), other.clone())], ..Put::default() };
        ns.put(&put, &Call::default()).await.unwrap();
        let pause = Duration::from_micros(rng.random_range(0..3000));
        let resume = std::thread::spawn(move || {
            std::thread::sleep(pause);
            kill_process(process, Signal::CONT).unwrap();
        });
        let got = ns.get_into_region(&items, &engine.slices(1), None, &Call::default()).await.unwrap();
        let mut bytes = vec![0; BYTES];
        engine.read(0, &mut bytes);
        assert!(!got[0].is_hit() || bytes == other, "round {round}: an old block from {:?}", got[0].tier);
        resume.join().unwrap();
        ns.remove(&keys, &Call::default()).await.unwrap();
    }
    super::store(&ns, &keys, BYTES, Durability::Cached).await;
    wait_for_tier(&ns, &engine, &keys, Tier::Gpu).await;
    ns.update_weights("other", &Call::default()).await.unwrap();
    assert!(!get(&ns, &engine, &keys).await[0].is_hit());
}

/// An engine process, and the copies that it has submitted.
struct Engine {
    process: Killed,
    copies: &'static [SubmittedCopy],
    output: std::path::PathBuf,
}

impl Engine {
    fn start(node: &Node, folder: &Path, number: usize, rng: &mut StdRng) -> Self {
        let (journal, output) = (folder.join(format!("journal-{number}")), folder.join(format!("hits-{number}")));
        let file = File::options().create(true).truncate(true).read(true).write(true).open(&journal).unwrap();
        file.set_len(journal::FILE_BYTES as u64).unwrap();
        let mut command = Command::new(binary("gpu_engine"));
        command.arg(node.endpoint()).arg(rng.random::<u64>().to_string());
        command.env("LD_PRELOAD", fake_driver()).env("FAKE_CUDA_JOURNAL", &journal);
        // Most engines are killed during a copy.
        command.env("FAKE_CUDA_DELAY_US", "30000");
        let process = command.stdout(File::create(&output).unwrap()).spawn().unwrap();
        Self { process: Killed(process), copies: journal::open(&file), output }
    }

    fn wait_for_first_call(&mut self) {
        eventually_blocking("the engine makes its first call", || {
            if fs::metadata(&self.output).unwrap().len() > 0 {
                return true;
            }
            assert_eq!(self.process.0.try_wait().unwrap(), None, "an engine has ended");
            false
        });
    }

    /// Kills the engine, and writes garbage to all places where a GPU may still write its blocks. Returns its hits in the tier, and the
    /// number of these places.
    fn kill(mut self, agent: &Agent, rng: &mut StdRng) -> [u64; 2] {
        let ended = self.process.0.try_wait().unwrap();
        assert!(ended.is_none(), "an engine has ended by itself: {ended:?}");
        drop(self.process);
        std::thread::sleep(Duration::from_millis(rng.random_range(0..200)));
        let mut late_writes = 0;
        for copy in self.copies.iter().filter(|copy| !matches!(copy.bytes.load(SeqCst), 0 | u64::MAX)) {
            // The agent has the memory open.
            let files = fs::read_dir(format!("/proc/{}/fd", agent.id())).unwrap().map_while(Result::ok);
            let is_meant =
                |path: &std::path::PathBuf| fs::metadata(path).is_ok_and(|file| file.ino() == copy.file.load(SeqCst));
            let Some(path) = files.map(|file| file.path()).find(is_meant) else { continue };
            let garbage = vec![0xee; copy.bytes.load(SeqCst) as usize];
            File::options().write(true).open(path).unwrap().write_all_at(&garbage, copy.offset.load(SeqCst)).unwrap();
            late_writes += 1;
        }
        let hits = fs::read_to_string(&self.output).unwrap();
        [hits.lines().filter_map(|line| line.parse::<u64>().ok()).sum(), late_writes]
    }
}

/// Engines are killed while they copy blocks. Their GPU may still write to the slots, so nobody else may use them at once. For 1,000 kills:
/// `KVKEEP_ROUNDS=1000 cargo test -p kvkeep-tests --test node -- killed_engines`.
#[tokio::test(flavor = "multi_thread")]
async fn killed_engines_leave_no_wrong_byte_and_lose_no_slot() {
    let node = Node::start(Options::default());
    let mut agent = Agent::start(&node, "64MiB");
    let folder = disk_folder();
    let rng = &mut StdRng::seed_from_u64(seed("killed_engines"));
    let mut engines: Vec<_> = (0..ENGINES).map(|n| Engine::start(&node, folder.path(), n, rng)).collect();
    let (kills, mut ends) = (rounds(24), Vec::new());
    for round in 0..kills {
        if round == kills / 2 {
            drop(agent);
            agent = Agent::start(&node, "64MiB");
        }
        let number = round as usize % ENGINES;
        engines[number].wait_for_first_call();
        tokio::time::sleep(Duration::from_millis(rng.random_range(0..300))).await;
        let engine =
            std::mem::replace(&mut engines[number], Engine::start(&node, folder.path(), ENGINES + round as usize, rng));
        ends.push(engine.kill(&agent, rng));
    }
    engines.iter_mut().for_each(Engine::wait_for_first_call);
    ends.extend(engines.into_iter().map(|engine| engine.kill(&agent, rng)));
    let [hits, late_writes] = [0, 1].map(|n| ends.iter().map(|end| end[n]).sum::<u64>());
    println!("{} engines killed, {hits} blocks read from the tier, {late_writes} late writes", ends.len());
    assert!(hits > 0 && late_writes > 0);

    // All slots are free, or have a part.
    let client = node.client().await;
    wait_for_state(&client, |tier| tier.used_bytes == tier.parts * BYTES as u64 / 4).await;
}
