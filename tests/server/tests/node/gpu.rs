//! Blocks in the memory of a GPU.

use std::any::Any;
use std::os::fd::OwnedFd;
use std::ptr::NonNull;
use std::sync::Arc;
use std::time::Duration;

use kvkeep_agent::cuda::{CudaStream, GpuMemory};
use kvkeep_agent::device::CudaDevice;
use kvkeep_client::region::device::{CopyEnd, Device, DeviceCopy, DeviceEvent, Direction, Gate, MappedMemory};
use kvkeep_client::region::staging::StagedDevice;
use kvkeep_client::{Call, GetItem, MemorySlice, OnUnreachable, PartOutcome, Put, PutBlock, Region};
use kvkeep_core::{Durability, Error, ErrorKind, MissReason, Result};
use kvkeep_tests::gpu::{BYTES, CHUNK_BYTES, EngineMemory, GPU, Place};
use kvkeep_tests::{Node, Options, layouts, payload};
use kvkeep_waiting::eventually;
use tokio::sync::oneshot;

fn put_of(keys: &[bytes::Bytes], slices: Vec<MemorySlice>) -> Put<MemorySlice> {
    let blocks = keys.iter().cloned().zip(slices).map(|(key, slice)| PutBlock::of(key, slice)).collect();
    Put { blocks, ..Put::default() }
}

fn items(keys: &[bytes::Bytes]) -> Vec<GetItem> {
    keys.iter().map(|key| GetItem::of(key.clone())).collect()
}

/// The engine computes blocks on its stream. Their put must wait for that, and a later computation for the gets.
#[tokio::test]
async fn copies_have_their_place_in_the_work_of_the_engine() {
    let node = Node::start(Options::default());
    let client = node.client().await;
    let ns = super::namespace(&client, &layouts::plain(BYTES as u64)).await;
    let memory = GpuMemory::new(&GPU.context.enter().unwrap(), 2 * BYTES).unwrap();
    let stream = CudaStream::new(&GPU.context.enter().unwrap()).unwrap();
    let address = NonNull::new(memory.address() as *mut u8).unwrap();
    // SAFETY: `memory` lives until the end of the test.
    let region = unsafe { Region::on_device(Arc::clone(&GPU.staged), address, 2 * BYTES, Box::new(())) };
    let engine = EngineMemory { region, place: Place::Gpu };
    let call = || Call { order: Some(GPU.staged.order(stream.handle().0).unwrap()), ..Call::default() };
    for round in 1..20 {
        let keys = payload::prefix(round, 2);
        stream.fill(&GPU.context.enter().unwrap(), &memory, round as u8, 2 * BYTES).unwrap();
        let outcomes = ns.put_from(&put_of(&keys, engine.slices(2)), &call()).await.unwrap();
        assert!(outcomes.iter().all(PartOutcome::is_kept), "{outcomes:?}");
        stream.fill(&GPU.context.enter().unwrap(), &memory, 0, 2 * BYTES).unwrap();
        let slices = engine.slices(2);
        let got = ns.get_into_region(&items(&keys), &slices, None, &call()).await.unwrap();
        assert!(got.iter().all(|got| got.is_hit()), "{got:?}");
        let mut bytes = vec![0; 2 * BYTES];
        engine.read(0, &mut bytes);
        assert!(bytes.iter().all(|byte| *byte == round as u8), "round {round}");
    }
}

/// The driver of the tests once unmapped the memory under such a stream, and `kvkeep-agent selftest` crashed.
#[test]
fn memory_is_freed_only_after_the_work_of_a_destroyed_stream() {
    let entered = GPU.context.enter().unwrap();
    let (memory, stream) = (GpuMemory::new(&entered, BYTES).unwrap(), CudaStream::new(&entered).unwrap());
    (0..100).for_each(|value| stream.fill(&entered, &memory, value, BYTES).unwrap());
    drop(stream);
    drop(memory);
    // An access to freed memory would make all later calls fail.
    let later = CudaStream::new(&entered).unwrap();
    let other = GpuMemory::new(&entered, BYTES).unwrap();
    (0..100).for_each(|value| later.fill(&entered, &other, value, BYTES).unwrap());
    later.synchronize(&entered).unwrap();
}

/// An engine drops gets at any moment, and uses their memory again. No byte of a get may arrive later, and all host memory must be free
/// again at the end.
#[tokio::test]
async fn a_dropped_get_does_not_write_later_and_frees_its_host_memory() {
    let node = Node::start(Options::default());
    let client = node.client().await;
    let ns = super::namespace(&client, &layouts::plain(BYTES as u64)).await;
    let keys = payload::prefix(1, 8);
    super::store(&ns, &keys, BYTES, Durability::Cached).await;
    let stream = CudaStream::new(&GPU.context.enter().unwrap()).unwrap();
    let memory = GpuMemory::new(&GPU.context.enter().unwrap(), 8 * BYTES).unwrap();
    let address = NonNull::new(memory.address() as *mut u8).unwrap();
    // SAFETY: `memory` lives until the end of the test.
    let region = unsafe { Region::on_device(Arc::clone(&GPU.staged), address, 8 * BYTES, Box::new(())) };
    let engine = EngineMemory { region, place: Place::Gpu };
    for round in 0..60u64 {
        let order = GPU.staged.order(stream.handle().0).unwrap();
        let (items, slices) = (items(&keys), engine.slices(8));
        let call = Call { order: Some(order), ..Call::default() };
        let getting = ns.get_into_region(&items, &slices, None, &call);
        let _ = tokio::time::timeout(Duration::from_micros(round * 200), getting).await;
        stream.fill(&GPU.context.enter().unwrap(), &memory, 0xee, 8 * BYTES).unwrap();
        stream.synchronize(&GPU.context.enter().unwrap()).unwrap();
        let mut bytes = vec![0; 8 * BYTES];
        engine.read(0, &mut bytes);
        assert!(bytes.iter().all(|byte| *byte == 0xee), "round {round}: a cancelled get has written");
    }
    let got = ns.get_into_region(&items(&keys), &engine.slices(8), None, &Call::default()).await.unwrap();
    assert!(got.iter().all(|got| got.is_hit()), "{got:?}");
}

/// A stopped server may still write to the host memory of a call. The calls of the engine must miss in time, and hit again later.
#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_server_costs_misses_and_no_host_memory() {
    let node = Node::start(Options::default());
    let client = node
        .client_with(|c| {
            (c.on_unreachable, c.liveness_timeout) = (OnUnreachable::Misses, kvkeep_client::config::LIVENESS_TIMEOUT);
        })
        .await;
    let ns = super::namespace(&client, &layouts::plain(BYTES as u64)).await;
    let keys = payload::prefix(1, 8);
    super::store(&ns, &keys, BYTES, Durability::Cached).await;
    let engine = EngineMemory::new(Place::Gpu, 8 * BYTES);
    node.pause();
    for _ in 0..10 {
        let call = Call::default().within(Duration::from_secs(2));
        let got = ns.get_into_region(&items(&keys), &engine.slices(8), None, &call).await.unwrap();
        assert!(got.iter().all(|got| !got.is_hit() && !got.in_doubt), "{got:?}");
    }
    node.resume();
    eventually("gets hit again", async || {
        let got = ns.get_into_region(&items(&keys), &engine.slices(8), None, &Call::default()).await.unwrap();
        if got.iter().all(|got| got.is_hit()) { Ok(()) } else { Err(got) }
    })
    .await;
    let mut bytes = vec![0; 8 * BYTES];
    engine.read(0, &mut bytes);
    for (key, block) in keys.iter().zip(bytes.chunks(BYTES)) {
        assert!(block == payload::block(key, BYTES));
    }
}

/// A GPU whose copies into its memory fail.
#[derive(Debug)]
struct FailingDevice(Arc<CudaDevice>);

impl Device for FailingDevice {
    fn uuid(&self) -> &str {
        self.0.uuid()
    }

    fn map(&self, memory: &OwnedFd, bytes: usize) -> Result<MappedMemory> {
        self.0.map(memory, bytes)
    }

    fn register(&self, base: NonNull<u8>, bytes: usize) -> Result<Box<dyn Any + Send + Sync>> {
        self.0.register(base, bytes)
    }

    fn mark(&self, stream: u64) -> Result<DeviceEvent> {
        self.0.mark(stream)
    }

    unsafe fn copy(&self, copy: DeviceCopy) -> oneshot::Receiver<Result<CopyEnd>> {
        let (done, end) = oneshot::channel();
        assert_eq!(copy.direction, Direction::Load);
        done.send(Err(Error::new(ErrorKind::Io, "the test refuses this copy"))).unwrap();
        end
    }

    fn fence(&self, gate: &Gate, stream: u64) -> Result<()> {
        self.0.fence(gate, stream)
    }
}

#[tokio::test]
async fn a_failed_copy_is_a_miss() {
    let node = Node::start(Options::default());
    let client = node.client().await;
    let ns = super::namespace(&client, &layouts::plain(BYTES as u64)).await;
    let keys = payload::prefix(1, 2);
    super::store(&ns, &keys, BYTES, Durability::Cached).await;
    let device = Arc::new(FailingDevice(Arc::clone(&GPU.device)));
    let staged = StagedDevice::new(device, 2 * CHUNK_BYTES, CHUNK_BYTES).unwrap();
    // SAFETY: no copy ever uses the memory.
    let region = unsafe { Region::on_device(staged, NonNull::dangling(), 2 * BYTES, Box::new(())) };
    let slices = EngineMemory { region, place: Place::Gpu }.slices(2);
    for _ in 0..10 {
        let got = ns.get_into_region(&items(&keys), &slices, None, &Call::default()).await.unwrap();
        assert!(got.iter().all(|got| got.reason == Some(MissReason::Io)), "{got:?}");
    }
}

#[tokio::test]
async fn a_block_that_does_not_fit_into_the_host_memory_is_refused_with_the_limit() {
    let node = Node::start(Options::default());
    let client = node.client().await;
    let ns = super::namespace(&client, &layouts::plain(3 * BYTES as u64)).await;
    let engine = EngineMemory::new(Place::Gpu, 3 * BYTES);
    // SAFETY: the slice is not used.
    let slice = unsafe { engine.region.slice(0, 3 * BYTES) };
    let put = put_of(&payload::prefix(1, 1), vec![slice]);
    let error = ns.put_from(&put, &Call::default()).await.unwrap_err();
    assert!(error.to_string().contains("chunk_bytes=2097152"), "{error}");
}
