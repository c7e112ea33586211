//! The location of a part in registered memory: a list of runs, in one region or several. The part fills them in order.

use std::future::Future;
use std::sync::Arc;

use kvkeep_core::cancel_flag::{begin_copy, end_copy};
use kvkeep_core::checksum::RunningSums;
use kvkeep_core::{Error, ErrorKind, InstanceId, Result};
use kvkeep_proto::v1;
use kvkeep_store::failpoint;
use kvkeep_tiers::client_memory::{CancelFlag, MemoryRuns};
use kvkeep_tiers::io::IoBuf;
use tokio::task::JoinSet;

use crate::api::Api;
use crate::clients::regions::UsedRegion;
use crate::read::region::RegionTarget;
use crate::tasks::cut_short;

/// The runs of one part, checked.
pub struct Scatter {
    runs: Vec<(Arc<UsedRegion>, MemoryRuns)>,
    bytes: u64,
}

/// The result of a copy.
#[derive(Debug, PartialEq, Eq)]
pub enum Copied {
    /// All bytes were copied.
    Yes,
    /// The client took its memory back, so the copy is not valid.
    Revoked,
}

impl Scatter {
    /// Checks the runs of all parts of a call.
    pub fn open_all(api: &Api, instance: InstanceId, requests: Vec<v1::Scatter>) -> Result<Vec<Self>> {
        let mut runs_left = u64::from(api.config.limits.max_runs);
        requests.into_iter().map(|request| Self::open(api, instance, request, &mut runs_left)).collect()
    }

    fn open(api: &Api, instance: InstanceId, request: v1::Scatter, runs_left: &mut u64) -> Result<Self> {
        let mut scatter = Self { runs: Vec::with_capacity(request.runs.len()), bytes: 0 };
        for runs in request.runs {
            let count = runs.count.max(1);
            *runs_left = runs_left.checked_sub(u64::from(count)).ok_or_else(|| {
                Error::new(ErrorKind::TooLarge, "the call has too many runs of memory; split it")
                    .with("limit", "limits.max_runs")
                    .with("max", api.config.limits.max_runs)
            })?;
            let region = api.clients.regions.get(instance, runs.region_id)?;
            let checked = MemoryRuns { offset: runs.offset, bytes: runs.run_bytes, stride: runs.stride, count };
            scatter.bytes += region.check(checked)?;
            scatter.runs.push((region, checked));
        }
        Ok(scatter)
    }

    /// Bytes of all runs.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Runs a copy from or to these runs. Without mapped memory it needs system calls, which run on a thread that can block.
    pub async fn copy<T: Send + 'static>(&self, copy: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
        if self.is_mapped() {
            return copy();
        }
        tokio::task::spawn_blocking(copy).await.map_err(|_| cut_short())?
    }

    /// Copies `from` into the first bytes of the runs, and adds it to `sums`.
    pub fn write(
        &self,
        mut from: &[u8],
        mut sums: Option<&mut RunningSums>,
        cancel_flag: Option<&CancelFlag>,
    ) -> Result<Copied> {
        self.guarded(cancel_flag, |scatter| {
            for (region, runs) in &scatter.runs {
                for (offset, bytes) in runs.each() {
                    let (head, tail) = from.split_at(from.len().min(bytes as usize));
                    if head.is_empty() {
                        return Ok(());
                    }
                    region.write(offset, head, sums.as_deref_mut())?;
                    from = tail;
                }
            }
            Ok(())
        })
    }

    /// Fills `to` from the runs, and adds the copied bytes to the checksums.
    pub fn read(&self, mut to: &mut [u8], sums: &mut RunningSums, cancel_flag: Option<&CancelFlag>) -> Result<Copied> {
        self.guarded(cancel_flag, |scatter| {
            for (region, runs) in &scatter.runs {
                for (offset, bytes) in runs.each() {
                    let (head, tail) = std::mem::take(&mut to).split_at_mut(bytes as usize);
                    region.read(offset, head, sums)?;
                    to = tail;
                }
            }
            Ok(())
        })
    }

    fn guarded(&self, cancel_flag: Option<&CancelFlag>, copy: impl FnOnce(&Self) -> Result<()>) -> Result<Copied> {
        let Some(cancel_flag) = cancel_flag else { return copy(self).map(|()| Copied::Yes) };
        if !begin_copy(cancel_flag) {
            return Ok(Copied::Revoked);
        }
        failpoint::at("copy.guarded");
        let copied = copy(self);
        let counts = end_copy(cancel_flag);
        copied.map(|()| if counts { Copied::Yes } else { Copied::Revoked })
    }
}

impl RegionTarget for Scatter {
    fn capacity(&self) -> u64 {
        self.bytes
    }

    fn is_mapped(&self) -> bool {
        self.runs.iter().all(|(region, _)| region.is_mapped())
    }

    fn io_buf(&self, len: u64) -> Option<IoBuf> {
        match &self.runs[..] {
            [(region, runs)] if runs.bytes >= len && runs.count == 1 => {
                region.io_buf(runs.offset, usize::try_from(len).ok()?)
            }
            _ => None,
        }
    }

    fn fill(&self, part: &[u8], cancel_flag: Option<&CancelFlag>) -> bool {
        matches!(self.write(part, None, cancel_flag), Ok(Copied::Yes))
    }
}

/// Runs `tasks` tasks at the same time, and returns their results when all have ended. A single task runs in place.
pub async fn side_by_side<F>(tasks: usize, mut work: impl FnMut() -> F) -> Vec<Result<F::Output>>
where
    F: Future<Output: Send> + Send + 'static,
{
    if tasks <= 1 {
        return vec![Ok(work().await)];
    }
    let mut working: JoinSet<_> = (0..tasks).map(|_| work()).collect();
    let mut results = Vec::with_capacity(tasks);
    while let Some(result) = working.join_next().await {
        results.push(result.map_err(|_| cut_short()));
    }
    results
}

/// The cancel flag of a call, if it has one.
pub fn cancel_flag(api: &Api, instance: InstanceId, request: Option<v1::CancelFlag>) -> Result<Option<CancelFlag>> {
    match request {
        Some(request) if request.region_id != 0 => {
            api.clients.regions.get(instance, request.region_id)?.word(request.offset).map(Some)
        }
        _ => Ok(None),
    }
}
