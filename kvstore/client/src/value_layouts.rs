//! The value layouts of a put in the protocol, which sends each of them once for all its parts.

use kvkeep_memory::values::ValueLayout;
use kvkeep_proto::v1;

/// The distinct layouts of one request.
#[derive(Default)]
pub(crate) struct ValueLayouts<'a>(Vec<&'a ValueLayout>);

impl<'a> ValueLayouts<'a> {
    /// Adds the layout of a part, and returns the number by which the part names it.
    pub(crate) fn add(&mut self, layout: Option<&'a ValueLayout>) -> u32 {
        let Some(layout) = layout else { return 0 };
        let index = self.0.iter().position(|known| *known == layout).unwrap_or_else(|| {
            self.0.push(layout);
            self.0.len() - 1
        });
        index as u32 + 1
    }

    /// Returns the number of runs in all layouts.
    pub(crate) fn runs(&self) -> usize {
        self.0.iter().map(|layout| layout.runs().len()).sum()
    }

    pub(crate) fn to_proto(&self) -> Vec<v1::ValueLayout> {
        let run = |(offset, length, dtype): (u32, u32, &str)| v1::ValueRun { offset, length, dtype: dtype.into() };
        self.0.iter().map(|layout| v1::ValueLayout { runs: layout.runs().map(run).collect() }).collect()
    }
}
