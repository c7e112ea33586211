//! What an engine does about tokens that are only on NVMe. It follows the rules of vLLM's connector, which are in
//! `python/kvkeep/connectors/disk.py` and `vllm/disk_loads.py`.

/// Waiting for the disk delays only the request itself, whereas computing also delays the engine's other requests. The reads of other
/// engines count in full all the same: they keep the disks busy, so that a longer queue would gain nothing.
const OWN_READS_WEIGHT: f64 = 0.5;
/// A load begins at once only if the queue of the disks is at most this many times as long as its own read, and holds no read of
/// another engine.
const MAX_READS_AHEAD: f64 = 2.0;
/// An engine begins no further prefetch while those of its waiting requests exceed this share of its KV cache.
pub const PREFETCH_SHARE: f64 = 0.5;

/// What an engine knows when a request is next in its queue. Times are seconds.
#[derive(Clone, Copy, Debug)]
pub struct EngineState {
    /// For the prompts that it has begun.
    pub prefills: f64,
    /// It has no other request.
    pub is_alone: bool,
    /// Its KV cache is too small for all of its requests.
    pub is_scarce: bool,
}

/// The time for the tokens of a request that are only on NVMe, in seconds.
#[derive(Clone, Copy, Debug)]
pub struct DiskHit {
    /// Until the disks would begin to read them.
    pub wait: f64,
    /// The part of that wait which the engine's own reads would cause without any others.
    pub own_wait: f64,
    /// To read them.
    pub reading: f64,
    /// To compute them instead.
    pub computing: f64,
}

/// How an engine gets these tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskChoice {
    /// It computes them.
    Compute,
    /// The node reads them into DRAM, and the request takes no room in the KV cache until then.
    Prefetch,
    /// It loads them at once.
    Load,
}

impl DiskHit {
    /// Decides how the engine gets these tokens.
    pub fn choice(self, engine: EngineState) -> DiskChoice {
        let weight = if engine.is_alone { 1.0 } else { OWN_READS_WEIGHT };
        let others = self.wait - self.own_wait;
        if others + weight * (self.own_wait + self.reading) > engine.prefills + self.computing {
            DiskChoice::Compute
        } else if others > 0.0 || self.wait > MAX_READS_AHEAD * self.reading || engine.is_scarce {
            DiskChoice::Prefetch
        } else {
            DiskChoice::Load
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_engine_computes_what_it_would_wait_for_too_long() {
        // The wait, its own part, the queued prefills, whether the request is alone, whether blocks are scarce, and the choice.
        let cases = [
            (2.0, 2.0, 0.0, false, false, DiskChoice::Load),
            (0.0, 0.0, 0.0, false, true, DiskChoice::Prefetch),
            (3.0, 3.0, 0.0, false, false, DiskChoice::Prefetch),
            (3.1, 3.1, 0.0, false, false, DiskChoice::Compute),
            (3.1, 3.1, 1.0, false, false, DiskChoice::Prefetch),
            (1.1, 1.1, 0.0, true, false, DiskChoice::Compute),
            (1.5, 0.0, 0.0, false, false, DiskChoice::Prefetch),
            (1.6, 0.0, 0.0, false, false, DiskChoice::Compute),
        ];
        for (wait, own_wait, prefills, is_alone, is_scarce, expected) in cases {
            let hit = DiskHit { wait, own_wait, reading: 1.0, computing: 2.0 };
            let engine = EngineState { prefills, is_alone, is_scarce };
            assert_eq!(hit.choice(engine), expected, "{hit:?} {engine:?}");
        }
    }
}
