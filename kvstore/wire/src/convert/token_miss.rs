//! The reasons under which the hit rate counts missed tokens.

use std::fmt;

use kvkeep_core::MissReason;
use kvkeep_proto::v1;

use super::reason_to_proto;

/// Why an engine has computed tokens that it had looked up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TokenMiss {
    /// Their blocks could not be read.
    Block(MissReason),
    /// Their blocks were on NVMe, but would have come too late. No call fails for this reason, so it is no [`MissReason`].
    DiskBusy,
}

impl TokenMiss {
    /// Returns all reasons.
    pub fn all() -> impl Iterator<Item = Self> {
        MissReason::ALL.iter().copied().map(Self::Block).chain([Self::DiskBusy])
    }

    /// Returns its name in metrics and in JSON.
    pub const fn word(self) -> &'static str {
        match self {
            Self::Block(reason) => reason.word(),
            Self::DiskBusy => "disk_busy",
        }
    }

    /// Returns its number in messages.
    pub fn to_proto(self) -> i32 {
        match self {
            Self::Block(reason) => reason_to_proto(reason),
            Self::DiskBusy => v1::MissReason::DiskBusy.into(),
        }
    }

    /// `None`: a newer release has added this reason.
    pub fn from_proto(number: i32) -> Option<Self> {
        Self::all().find(|miss| miss.to_proto() == number)
    }
}

impl From<MissReason> for TokenMiss {
    fn from(reason: MissReason) -> Self {
        Self::Block(reason)
    }
}

impl fmt::Display for TokenMiss {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.word())
    }
}
