//! Compares what an engine computes for fixed inputs with what the first engine of its namespace computed.

use super::sketch::{Sketch, SketchEncoding};
use crate::call::Call;
use crate::error::Result;
use crate::namespace::Namespace;

/// Lengths outside these bounds are not probed, which keeps the notes of all contexts together below a namespace's limit.
const MIN_LENGTH: usize = 128;
const MAX_LENGTH: usize = 1 << 20;
const FIRST_DOUBLING: usize = 1024;

/// The sketch of a short prompt, and sketches of the ends of long ones, which show the changes that only affect late positions.
///
/// Each sketch has a note of its own. Engines with different contexts therefore compare the lengths that they have in common, and a
/// namespace gets those that it lacks from the first engine that agrees on all shorter ones.
#[derive(Clone, Debug)]
pub struct Probe {
    note: String,
    encoding: SketchEncoding,
    /// By ascending length.
    sketches: Vec<(Option<usize>, Sketch)>,
}

/// The result of comparing one sketch of a [`Probe`].
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct ProbeDistance {
    /// The length of the long prompt. `None`: it is the short one.
    pub length: Option<usize>,
    /// The relative difference to the stored sketch.
    pub distance: f64,
    /// The difference that rounding can explain.
    pub tolerance: f64,
}

impl ProbeDistance {
    /// Whether the engine must stay away from the namespace's blocks.
    pub fn is_mismatch(&self) -> bool {
        self.distance > self.tolerance
    }
}

impl Probe {
    /// `note` names the sketch of the short prompt. It must change with the inputs, the signs and the encoding.
    pub fn new(note: &str, encoding: SketchEncoding, sketch: Sketch) -> Self {
        Self { note: note.to_owned(), encoding, sketches: vec![(None, sketch)] }
    }

    /// Returns the lengths for an engine with this context: powers of two, and the context rounded down to three binary digits.
    pub fn late_lengths(context: usize) -> Vec<usize> {
        if context < MIN_LENGTH {
            return Vec::new();
        }
        let context = context.min(MAX_LENGTH);
        let last = context - context % (1 << (context.ilog2() - 2));
        (0..).map(|doublings| FIRST_DOUBLING << doublings).take_while(|length| *length < last).chain([last]).collect()
    }

    /// Adds the sketch of positions shortly before one of the [`Self::late_lengths`].
    pub fn add_late(&mut self, length: usize, sketch: Sketch) {
        let shorter = self.sketches.partition_point(|(other, _)| *other < Some(length));
        self.sketches.insert(shorter, (Some(length), sketch));
    }

    /// Compares the sketches with the namespace's, and stores those that it lacks. The result ends with the first mismatch, if any.
    ///
    /// # Errors
    /// Those of [`Namespace::note`].
    pub async fn compare(
        &self,
        namespace: &Namespace,
        tolerance: f64,
        late_tolerance: f64,
        call: &Call,
    ) -> Result<Vec<ProbeDistance>> {
        let mut results = Vec::new();
        for (length, sketch) in &self.sketches {
            let (note, tolerance) = match length {
                None => (self.note.clone(), tolerance),
                Some(length) => (format!("{} at {length}", self.note), late_tolerance),
            };
            // A token that may only read finds no note in a new namespace.
            let stored = namespace.note(&note, Some(&sketch.encode(self.encoding)), call).await?;
            let distance = stored.map_or(0.0, |text| {
                Sketch::decode(&text, self.encoding).map_or(f64::INFINITY, |stored| sketch.distance(&stored))
            });
            let result = ProbeDistance { length: *length, distance, tolerance };
            results.push(result);
            if result.is_mismatch() {
                break;
            }
        }
        Ok(results)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn late_lengths_approach_the_context_and_all_fit_into_the_notes_of_one_namespace() {
        assert!(Probe::late_lengths(100).is_empty());
        assert_eq!(Probe::late_lengths(512), [512]);
        assert_eq!(Probe::late_lengths(4096), [1024, 2048, 4096]);
        assert_eq!(Probe::late_lengths(7000), [1024, 2048, 4096, 6144]);
        let all: BTreeSet<_> = (0..2 * MAX_LENGTH).step_by(32).flat_map(Probe::late_lengths).collect();
        assert_eq!(all.len(), 53);
    }
}
