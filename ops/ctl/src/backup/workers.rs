//! Works on several sessions at a time, and repeats those that fail, for example during an election.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use kvkeep_core::ErrorKind;

use super::report::BackupProgress;
use crate::failure::{Failure, Outcome};

/// The kind of a failure that another attempt could hide, but not mend.
pub const FINAL: &str = "checksum";

const THREADS: usize = 4;
/// The pause before each further pass. The list starts again whenever a pass achieves something.
const PAUSES: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(2)];
/// After this many failures in a row that are not the fault of their sessions, the cluster or the disk must be the cause.
const MAX_FAILURES_IN_A_ROW: usize = 8;

/// Returns the outcome of each job, in their order, or fails if the remaining ones are not worth trying. `work` is also told whether
/// this is the last attempt.
pub async fn run<J: Sync, T: Send>(
    jobs: &[J],
    progress: &BackupProgress,
    work: impl AsyncFn(&J, bool) -> Outcome<T> + Sync,
) -> Outcome<Vec<Outcome<T>>> {
    let mut outcomes: Vec<Option<Outcome<T>>> = jobs.iter().map(|_| None).collect();
    let mut pending: Vec<usize> = (0..jobs.len()).collect();
    let mut pauses = PAUSES.iter();
    while !pending.is_empty() {
        let is_last = pauses.len() == 0;
        let attempted = pass(&pending, async |job| work(&jobs[job], is_last).await.inspect(|_| progress.add_session()));
        let has_stopped = attempted.len() < pending.len();
        if attempted.iter().any(|(_, outcome)| outcome.is_ok()) {
            pauses = PAUSES.iter();
        }
        for (job, outcome) in attempted {
            match outcome {
                Err(failure) if has_stopped && pauses.len() == 0 && !is_fault_of_session(&failure) => {
                    return Err(failure);
                }
                outcome => outcomes[job] = Some(outcome),
            }
        }
        pending.retain(|job| !matches!(outcomes[*job], Some(Ok(_) | Err(Failure { kind: FINAL, .. }))));
        let Some(pause) = pauses.next().filter(|_| !pending.is_empty()) else { break };
        tokio::time::sleep(*pause).await;
    }
    Ok(outcomes.into_iter().flatten().collect())
}

/// Each job has a thread to itself, because its file operations block, and would make the calls of other jobs time out.
fn pass<T: Send>(jobs: &[usize], work: impl AsyncFn(usize) -> Outcome<T> + Sync) -> Vec<(usize, Outcome<T>)> {
    let runtime = tokio::runtime::Handle::current();
    let next = AtomicUsize::new(0);
    let failures = AtomicUsize::new(0);
    let worker = || {
        let mut outcomes = Vec::new();
        while failures.load(Relaxed) < MAX_FAILURES_IN_A_ROW
            && let Some(&job) = jobs.get(next.fetch_add(1, Relaxed))
        {
            let outcome = runtime.block_on(work(job));
            if outcome.as_ref().is_err_and(|failure| !is_fault_of_session(failure)) {
                failures.fetch_add(1, Relaxed);
            } else {
                failures.store(0, Relaxed);
            }
            outcomes.push((job, outcome));
        }
        outcomes
    };
    std::thread::scope(|scope| {
        let threads = [(); THREADS].map(|()| scope.spawn(worker));
        threads.into_iter().flat_map(|thread| thread.join().unwrap_or_else(|e| std::panic::resume_unwind(e))).collect()
    })
}

fn is_fault_of_session(failure: &Failure) -> bool {
    let kinds = [ErrorKind::Conflict, ErrorKind::Corrupt, ErrorKind::TooLarge].map(ErrorKind::word);
    failure.kind == "damaged" || kinds.contains(&failure.kind)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::Output;

    #[tokio::test(flavor = "multi_thread")]
    async fn an_outage_is_bridged_and_damaged_sessions_do_not_stop_the_others() {
        let progress = BackupProgress::start(Output { json: true }, "test", 0);
        let jobs: Vec<usize> = (0..100).collect();
        let calls = AtomicUsize::new(0);
        let work = async |job: &usize, _| match calls.fetch_add(1, Relaxed) {
            0..10 => Err(Failure::unreachable("away")),
            _ if *job < 50 => Err(Failure::damaged("lost")),
            _ => Ok(*job),
        };
        let outcomes = run(&jobs, &progress, work).await.unwrap();
        assert!(outcomes.into_iter().map(Result::ok).eq(jobs.iter().map(|job| (*job >= 50).then_some(*job))));

        let away = run(&jobs, &progress, async |_, _| Outcome::<()>::Err(Failure::unreachable("away"))).await;
        assert!(away.unwrap_err().is_unreachable());
    }
}
