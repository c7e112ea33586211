//! Slots of the arena that the server has lent for the copies of a GPU or of the SDK. `Loan` in `wire.proto` has the rules.

use std::collections::HashMap;
use std::io::{self, Read as _};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use kvkeep_proto::v1;
use rustix::net::{SendFlags, send};

use super::pinned_files::{FilesByNonce, PinnedFile, WriteMark};
use crate::error::{Error, Result};

/// The slots for the parts of one chunk. Dropping this value returns them, so each copy keeps it until it has ended.
pub(crate) struct BorrowedSlots {
    files: FilesByNonce,
    /// The address of the slot for each index of a part.
    addresses: HashMap<usize, u64>,
    used: Vec<Arc<PinnedFile>>,
    marks: Vec<WriteMark>,
    loans: Vec<UnixStream>,
}

impl BorrowedSlots {
    /// Prepares to borrow slots in these files.
    pub(crate) fn within(files: FilesByNonce) -> Self {
        Self { files, addresses: HashMap::new(), used: Vec::new(), marks: Vec::new(), loans: Vec::new() }
    }

    /// Returns the files in the form of a request.
    pub(crate) fn files(&self) -> Vec<u64> {
        self.files.keys().copied().collect()
    }

    /// Adds the loan of a reply whose items are the parts from index `first` on. `bytes_of` returns the size of an item.
    pub(crate) fn add(
        &mut self,
        loan: &v1::Loan,
        socket: Option<OwnedFd>,
        first: usize,
        bytes_of: impl Fn(usize) -> Option<u64>,
    ) -> Result<()> {
        let socket = socket.map(UnixStream::from).filter(|socket| socket.set_nonblocking(true).is_ok());
        self.loans.push(socket.ok_or_else(|| Error::protocol("a loan has arrived without its descriptor"))?);
        let locate = |slot: &v1::LentSlot| {
            let item = slot.item as usize;
            let file = self.files.get(&slot.file)?;
            Some(((first + item, file.address(slot.offset, bytes_of(item)?)?), Arc::clone(file)))
        };
        let located: Option<(Vec<_>, Vec<_>)> = loan.slots.iter().map(locate).collect();
        let (addresses, used) = located.ok_or_else(|| Error::protocol("a lent slot is outside of the pinned files"))?;
        self.addresses.extend(addresses);
        self.used.extend(used);
        Ok(())
    }

    /// Returns the address of a part's slot, if it is lent.
    pub(crate) fn address(&self, part: usize) -> Option<u64> {
        self.addresses.get(&part).copied()
    }

    /// Whether the server has kept the slots until now. After its end, another one may have reused them.
    pub(crate) fn is_valid(&self) -> bool {
        self.loans.iter().all(|mut loan| loan.read(&mut [0]).is_err_and(|e| e.kind() == io::ErrorKind::WouldBlock))
    }

    /// Protects the slots against a restart of the server. `false`: it is too late, and nothing may be written to them.
    pub(crate) fn begin_writing(&mut self) -> bool {
        self.marks = self.used.iter().map_while(WriteMark::new).collect();
        self.marks.len() == self.used.len() && self.is_valid()
    }
}

impl Drop for BorrowedSlots {
    fn drop(&mut self) {
        for loan in &self.loans {
            // This fails only if the server has ended.
            let _ = send(loan, &[0], SendFlags::NOSIGNAL);
        }
    }
}
