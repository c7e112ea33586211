//! Tiers, durabilities, statuses and reasons: small enums with the same names in the API, metrics, the CLI and the docs.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Defines an enum whose values have names, and numbers if they are stored or sent as numbers.
macro_rules! codes {
    ($(#[$doc:meta])* $name:ident { $($(#[$vdoc:meta])* $variant:ident $(= $code:literal)? => $word:literal),+ $(,)? }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
        #[serde(rename_all = "snake_case")]
        #[repr(u8)]
        pub enum $name { $($(#[$vdoc])* $variant $(= $code)?),+ }

        impl $name {
            /// Every value, in order.
            pub const ALL: &'static [$name] = &[$($name::$variant),+];

            /// The name in metrics, JSON and the CLI.
            pub const fn word(self) -> &'static str {
                match self { $($name::$variant => $word),+ }
            }

            /// The number in files and protocols.
            pub const fn code(self) -> u8 {
                self as u8
            }

            /// The value with this number; `None` if this version has no such value.
            pub const fn from_code(code: u8) -> Option<Self> {
                match code { $($($code => Some($name::$variant),)?)+ _ => None }
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(self.word())
            }
        }
    };
}
pub(crate) use codes;

codes!(
    /// Where a part is stored. A smaller value is faster.
    Tier {
        /// L1: a pool in GPU memory, owned by the agent.
        Gpu = 1 => "gpu",
        /// L2: the arena of a storage node.
        Dram = 2 => "dram",
        /// L3: segment files of a storage node.
        Nvme = 3 => "nvme",
        /// Another storage node.
        Remote = 4 => "remote",
        /// Object storage.
        Archive = 5 => "archive",
    }
);

codes!(
    /// The promise of an acknowledgement (`docs/ARCHITECTURE.md`). A larger value is stronger.
    Durability {
        /// Stored in memory on one node; may be evicted.
        Cached = 1 => "cached",
        /// Flushed to NVMe with a synced index entry; survives a power cut.
        Durable = 2 => "durable",
    }
);

codes!(
    /// The owner that requires a durable block to be kept: the client that stored it, or the sessions that refer to it. A
    /// larger value is stronger.
    RetainedBy {
        /// The sessions that refer to it. When no session refers to it any more, only the promises to clients count.
        Sessions = 0 => "sessions",
        /// The client that stored it. The block stays until it is removed or its time to live ends.
        Caller = 1 => "caller",
    }
);

codes!(
    /// The state of a block or a part in a lookup. Misses are ordinary results, not errors.
    PartStatus {
        /// It can be read now.
        Hit = 1 => "hit",
        /// A client is writing it; it cannot be read yet.
        Pending = 2 => "pending",
        /// On its way from a slower tier to a faster one.
        Loading = 3 => "loading",
        /// It is not stored on this node.
        Miss = 4 => "miss",
        /// The server is overloaded and did not look.
        Throttled = 5 => "throttled",
    }
);

codes!(
    /// Why a block or a part cannot be read.
    MissReason {
        /// This node has no record that it was ever stored.
        NeverStored = 1 => "never_stored",
        /// The eviction policy removed it from its last tier.
        Evicted = 2 => "evicted",
        /// Its time to live ended.
        Expired = 3 => "expired",
        /// Its put was refused.
        Refused = 4 => "refused",
        /// Its checksum was wrong, or its header had the key of another block.
        Quarantined = 5 => "quarantined",
        /// The weights version in the handle is not the current one of the namespace.
        Weights = 6 => "weights",
        /// The stored part does not fit the layout.
        Layout = 7 => "layout",
        /// The deadline passed first.
        Late = 8 => "late",
        /// A client removed it.
        Removed = 9 => "removed",
        /// Some parts of the block are missing.
        Incomplete = 10 => "incomplete",
        /// A client is writing it; it is not committed yet.
        Pending = 11 => "pending",
        /// The device failed to read it.
        Io = 12 => "io",
        /// It was only in memory when the server stopped.
        Restart = 13 => "restart",
        /// Set by clients: the server does not answer.
        Unreachable = 14 => "unreachable",
        /// The client cancelled the call.
        Cancelled = 15 => "cancelled",
        /// The server was overloaded and did not look.
        Throttled = 16 => "throttled",
    }
);

codes!(
    /// The kind of an inference request. The eviction policy learns for each kind separately.
    RequestKind {
        /// The engine did not set it.
        Unspecified = 0 => "unspecified",
        /// A chat turn.
        Chat = 1 => "chat",
        /// A person wrote to an agent.
        User = 2 => "user",
        /// An agent received the result of a tool.
        Tool = 3 => "tool",
        /// An agent was started by another agent.
        Subagent = 4 => "subagent",
        /// Batch or offline work.
        Batch = 5 => "batch",
    }
);

codes!(
    /// How valuable a block is, compared with other blocks that are used as often.
    Priority {
        /// A quarter of the value.
        Low = 1 => "low",
        /// The normal value.
        Normal = 2 => "normal",
        /// Four times the value.
        High = 3 => "high",
    }
);

impl Priority {
    /// The priority for a number from a client: below 0 low, above 0 high.
    #[must_use]
    pub const fn of_number(number: i32) -> Self {
        match number {
            ..0 => Self::Low,
            0 => Self::Normal,
            1.. => Self::High,
        }
    }
}

codes!(
    /// How the next block to evict is chosen.
    PolicyKind {
        /// Learns online how long blocks of each kind stay unused. Evicts the last blocks of prefixes first.
        Sage = 1 => "sage",
        /// Least recently used. Evicts the last blocks of prefixes first.
        Lru = 2 => "lru",
    }
);

impl std::str::FromStr for PolicyKind {
    type Err = String;

    fn from_str(word: &str) -> Result<Self, String> {
        let known = PolicyKind::ALL.iter().find(|kind| kind.word() == word);
        known.copied().ok_or_else(|| format!("{word:?} is not an eviction policy; use sage or lru"))
    }
}

codes!(
    /// An event of a block, as shown by `explain` and stored in the bounded history.
    HistoryEvent {
        /// Committed for the first time.
        Stored = 1 => "stored",
        /// Copied to a faster tier.
        Promoted = 2 => "promoted",
        /// Its copy in a faster tier was dropped; a slower tier still has it.
        Demoted = 3 => "demoted",
        /// The eviction policy removed its last copy.
        Evicted = 4 => "evicted",
        /// A client removed it, or the weights of its namespace changed.
        Removed = 5 => "removed",
        /// Its time to live ended.
        Expired = 6 => "expired",
        /// A copy had a wrong checksum or the key of another block.
        Quarantined = 7 => "quarantined",
        /// Its put was refused.
        Refused = 8 => "refused",
    }
);

codes!(
    /// The kind of an event that watchers receive.
    EventKind {
        /// The block can be read on this node from now on.
        Stored = 1 => "stored",
        /// The block is now in this faster tier too.
        Promoted = 2 => "promoted",
        /// The faster tier has dropped the block; this tier still has it.
        Demoted = 3 => "demoted",
        /// The block cannot be read on this node any more.
        Removed = 4 => "removed",
    }
);

/// A forecast of a client about a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hint {
    /// The session does not continue after this request.
    Ends,
    /// The next request of the session comes in about this many milliseconds.
    DueIn(u32),
}

impl Hint {
    /// The session continues at an unknown time. If clients say this in every request, an hour costs at most half a percent of the
    /// tokens, and a shorter time up to 3 % (`kvkeep-bench policy --hints always:3600`).
    pub const PAUSED: Hint = Hint::DueIn(3_600_000);
}

/// Facts about a request that each access passes to the eviction policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestInfo {
    /// The kind of request.
    pub kind: RequestKind,
    /// Tokens of its input; 0: unknown.
    pub input_tokens: u32,
    /// Tokens of its output; 0: unknown so far.
    pub output_tokens: u32,
    /// A number that identifies the session; 0: none. Only hints need it.
    pub session: u64,
    /// A number that identifies the client. The policy learns for each client how reliable its hints are.
    pub client: u64,
    /// The client's forecast about the session.
    pub hint: Option<Hint>,
    /// The priority of its blocks from now on; `None`: unchanged.
    pub priority: Option<Priority>,
}

impl RequestInfo {
    /// A request without any facts.
    pub const NONE: RequestInfo = RequestInfo {
        kind: RequestKind::Unspecified,
        input_tokens: 0,
        output_tokens: 0,
        session: 0,
        client: 0,
        hint: None,
        priority: None,
    };
}

impl Default for RequestInfo {
    fn default() -> Self {
        Self::NONE
    }
}
