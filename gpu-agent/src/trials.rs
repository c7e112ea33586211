//! Tries each of the driver's calls for `kvkeep-agent selftest`.
//!
//! An engine runs some of these trials at its start, and replaces what fails with slower calls. Here, a trial fails if any function of the
//! driver has returned an error during it, even one that an engine would ignore.

use std::fmt;
use std::ptr::NonNull;
use std::sync::Arc;

use kvkeep_client::Region;
use kvkeep_core::{Error, ErrorKind, Result};
use serde::Serialize;

use crate::cuda::{self, Entered, FastCall, HostRegistration, PrimaryContext, SharedGpuMemory};
use crate::{kernel_self_test, self_test};

/// One page of a GPU.
const PAGE_BYTES: usize = 2 << 20;

/// How a trial has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum TrialResult {
    /// Every call has succeeded, and every byte was right.
    Ok,
    /// A call has failed, or a byte was wrong.
    Failed,
    /// It has not run.
    Skipped,
}

/// The trial of one kind of call.
#[derive(Clone, Debug, Serialize)]
pub struct Trial {
    /// What was tried.
    pub name: &'static str,
    /// How it has ended.
    pub result: TrialResult,
    /// Why it has failed or was skipped.
    pub reason: Option<String>,
}

impl fmt::Display for Trial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let result = match self.result {
            TrialResult::Ok => "ok",
            TrialResult::Failed => "FAILED",
            TrialResult::Skipped => "skipped",
        };
        write!(f, "{result:<8} {}", self.name)?;
        self.reason.iter().try_for_each(|reason| write!(f, ": {reason}"))
    }
}

/// The trials that have run on one GPU.
#[derive(Debug, Default)]
pub(crate) struct Trials {
    done: Vec<Trial>,
    /// The trial after which this process cannot use the GPU.
    fatal: Option<&'static str>,
    context: Option<Arc<PrimaryContext>>,
}

impl Trials {
    pub(crate) fn of_calls(gpu: u32) -> Self {
        let mut this = Self::default();
        let mut context = None;
        this.run("start", || start(gpu).map(|opened| context = Some(opened)));
        if context.is_none() {
            this.fatal = Some("start");
        }
        this.context = context;
        this.run_on_gpu("events", self_test::events);
        this.run_on_gpu("page-locking", page_locking);
        this.run_on_gpu("plain copies", self_test::direct_copies);
        this.run_fast_call(FastCall::Strided, |entered| self_test::round_trip(entered, Some(FastCall::Strided)));
        this.run_fast_call(FastCall::Batch, |entered| self_test::round_trip(entered, Some(FastCall::Batch)));
        this.run_fast_call(FastCall::Kernel, |entered| kernel_self_test::tested_kernel(entered).map(drop));
        this.run_on_gpu("shared GPU memory", |entered| shared_memory(entered, gpu));
        // The next trial reports it if this fails.
        this.context = None;
        this
    }

    pub(crate) fn into_results(self) -> Vec<Trial> {
        self.done
    }

    pub(crate) fn run(&mut self, name: &'static str, trial: impl FnOnce() -> Result<()>) {
        if let Some(fatal) = self.fatal {
            return self.skip(name, format!("the GPU cannot be used after the trial `{fatal}`"));
        }
        // If the driver crashes or hangs, this is the only trace of the call.
        tracing::info!("trying {name}");
        let mut errors = Vec::from_iter(trial().err());
        errors.extend(cuda::take_errors());
        if errors.iter().any(|error| error.kind() == ErrorKind::Unavailable) {
            self.fatal = Some(name);
        }
        let mut reasons: Vec<String> = Vec::new();
        for reason in errors.iter().map(Error::to_string) {
            if !reasons.iter().any(|earlier| earlier.starts_with(reason.trim_end_matches(')'))) {
                reasons.push(reason);
            }
        }
        let reason = (!reasons.is_empty()).then(|| reasons.join("; "));
        let result = if reason.is_some() { TrialResult::Failed } else { TrialResult::Ok };
        self.done.push(Trial { name, result, reason });
    }

    fn run_on_gpu(&mut self, name: &'static str, trial: impl FnOnce(&Entered) -> Result<()>) {
        let context = self.context.clone().ok_or_else(|| Error::new(ErrorKind::Unavailable, "the GPU is not open"));
        self.run(name, || trial(&context?.enter()?));
    }

    fn run_fast_call(&mut self, call: FastCall, trial: impl FnOnce(&Entered) -> Result<()>) {
        let name = call.word();
        if self.context.as_ref().is_some_and(|context| !context.fast_calls().is_on(call)) {
            let otherwise = if call == FastCall::Batch { ", or this driver or platform lacks it" } else { "" };
            return self.skip(name, format!("KVKEEP_CUDA_AVOID names it{otherwise}"));
        }
        let advise = |error: Error| match error.kind() {
            ErrorKind::Unavailable => error.with("restart_with", format!("KVKEEP_CUDA_AVOID={name}")),
            _ => error,
        };
        self.run_on_gpu(name, |entered| trial(entered).map_err(advise));
    }

    fn skip(&mut self, name: &'static str, reason: String) {
        self.done.push(Trial { name, result: TrialResult::Skipped, reason: Some(reason) });
    }
}

/// Opens the GPU, and asks the driver what an engine would ask.
fn start(gpu: u32) -> Result<Arc<PrimaryContext>> {
    cuda::gpus()?;
    let context = PrimaryContext::open(gpu)?;
    context.enter()?.free_bytes();
    cuda::error_name(0);
    Ok(context)
}

fn page_locking(entered: &Entered) -> Result<()> {
    let no_memory = || Error::new(ErrorKind::Io, "the trial has no memory");
    let host = Region::new(PAGE_BYTES).map_err(|error| no_memory().with("cause", error))?;
    HostRegistration::new(entered, NonNull::new(host.as_ptr()).ok_or_else(no_memory)?, host.len()).map(drop)
}

/// Only the tier `gpu` needs this.
fn shared_memory(entered: &Entered, gpu: u32) -> Result<()> {
    SharedGpuMemory::map(entered, &cuda::allocate_shared(gpu, PAGE_BYTES)?, PAGE_BYTES).map(drop)
}
