//! Records in a session's uid how the session relates to its former copies.
//!
//! A repair or a partial restore can give a session a new uid, which leaves the copy under the former uid in its
//! folder. Any cluster that finds both must know whether the former copy still holds changes of its own. Uids appear in
//! the names of objects, so the new uid is derived from the former one and from the reason for the change.

use kvkeep_archive::{CopyId, NameHash};
use kvkeep_core::session::SessionId;
use kvkeep_crypto::hash_of_names;

/// Why a session has left its copy behind as `replaced`. The upper half of its next uid records this, so that the names of the objects
/// show it to every cluster.
#[derive(Clone, Copy)]
pub(crate) enum SetAside {
    /// The copy has changes that the cluster has lost.
    Diverged,
    /// The session has all data of the copy, or has discarded it since.
    Superseded,
}

impl SetAside {
    fn mark(self, uid: u64) -> u64 {
        let [a, b, c, d, ..] = hash_of_names(&[&uid.to_le_bytes(), &[self as u8]]);
        u32::from_le_bytes([a, b, c, d]).into()
    }

    /// Returns the uid that follows a former one. Its lower half comes from `random`, because a backup can bring the
    /// same uid back several times.
    pub fn next_uid(self, uid: u64, random: u64) -> u64 {
        (self.mark(uid) << 32) | u64::from((random as u32).max(1))
    }

    /// Returns whether the session with the uid `later` has left the copy with the uid `former` behind for this reason.
    pub fn links(self, former: u64, later: u64) -> bool {
        later >> 32 == self.mark(former)
    }
}

/// The uids that a session can get when it is restored from a copy. Under another id, or with less than all its data, it is another
/// session, so its uploads never replace this copy. A repeated restore gives it the same number.
pub(crate) struct RestoredUids {
    pub whole: u64,
    /// The uid of a shortened session. It supersedes the copy, which therefore cannot return after the session has
    /// expired.
    pub shorter: u64,
    /// The uid that release 0.2.0 gave to a shortened session.
    derived: u64,
}

impl RestoredUids {
    pub fn of(copy: CopyId, id: &SessionId) -> Self {
        let [a, b, c, d, e, f, g, h, ..] = hash_of_names(&[&copy.uid.to_le_bytes(), id.as_str().as_bytes()]);
        let derived = u64::from_le_bytes([a, b, c, d, e, f, g, h]).max(1);
        match NameHash::of_session(id) == copy.session {
            true => Self { whole: copy.uid, shorter: SetAside::Superseded.next_uid(copy.uid, derived), derived },
            false => Self { whole: derived, shorter: derived, derived },
        }
    }

    /// Returns whether a uid comes from such a restore. Its lower half can differ, because the uid of a deleted session
    /// is never used again.
    pub fn include(&self, uid: u64) -> bool {
        uid == self.whole || [self.shorter, self.derived].iter().any(|own| own >> 32 == uid >> 32)
    }
}
