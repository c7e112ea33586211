//! Steps before a node opens.
//!
//! `detach` and `signals` set up the process. `recover` continues a cluster after most of its voting nodes were lost, and
//! `release_0_1` migrates the log of the first release.

pub(crate) mod detach;
pub(crate) mod recover;
pub(crate) mod release_0_1;
pub(crate) mod signals;
