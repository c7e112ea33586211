//! Upload: the second step of a put. The chunks of one reservation must be in order. Chunks of several reservations may
//! alternate.

use std::collections::HashMap;
use std::sync::Arc;

use kvkeep_core::checksum::RunningSums;
use kvkeep_core::{Error, ErrorKind, Result};
use kvkeep_memory::copy::copy_cold;

use super::reservations::{Reservation, ReservationId};
use super::{BlockStore, Caller};

/// Most reservations that one write call may use.
const MAX_OPEN_RESERVATIONS: usize = 8192;

/// One write call. It holds each slot that it fills until the slot is full or the call ends, even with an error.
pub struct Upload {
    store: Arc<BlockStore>,
    caller: Caller,
    open: HashMap<ReservationId, Box<Reservation>>,
    /// Bytes are being written to this reservation. If the call ends now, its contents are undefined.
    landing: Option<ReservationId>,
    /// Reservations in the order of their first chunk.
    touched: Vec<Uploaded>,
    index: HashMap<ReservationId, usize>,
}

/// The bytes that one call wrote to a reservation.
#[derive(Clone, Debug)]
pub struct Uploaded {
    /// The reservation.
    pub id: ReservationId,
    /// Why it was abandoned, if it was.
    pub error: Option<Error>,
    /// Total number of bytes that it has now.
    pub bytes: u32,
}

/// The memory for the next bytes of a reservation.
pub struct UploadBuffer<'a> {
    /// Memory of the slot.
    pub bytes: &'a mut [u8],
    /// Checksums of the bytes before.
    pub sums: &'a mut RunningSums,
}

impl BlockStore {
    /// Starts a write call.
    pub fn writer(self: &Arc<Self>, caller: Caller) -> Upload {
        Upload {
            store: Arc::clone(self),
            caller,
            open: HashMap::new(),
            landing: None,
            touched: Vec::new(),
            index: HashMap::new(),
        }
    }
}

impl Upload {
    /// Writes one chunk. If it does not continue its reservation, that reservation is abandoned; the others continue.
    ///
    /// # Errors
    /// `TooLarge` if the call uses too many reservations.
    pub fn chunk(&mut self, id: ReservationId, offset: u64, data: &[u8]) -> Result<()> {
        if let Some(UploadBuffer { bytes, sums }) = self.buffer(id, offset, data.len())? {
            copy_cold(bytes, data);
            sums.add(data);
            self.landed(id, data.len());
        }
        Ok(())
    }

    /// The memory for the next `len` bytes of a reservation. The caller must fill it, add the bytes to the checksums, and
    /// then call [`Self::landed`]. If the call ends before that, the reservation is abandoned. `None`: the reservation has
    /// ended, perhaps because this chunk does not continue it.
    ///
    /// # Errors
    /// As [`Self::chunk`].
    pub fn buffer(&mut self, id: ReservationId, offset: u64, len: usize) -> Result<Option<UploadBuffer<'_>>> {
        let at = match self.index.get(&id) {
            Some(at) => *at,
            None if self.touched.len() == MAX_OPEN_RESERVATIONS => {
                return Err(Error::new(ErrorKind::TooLarge, "one write call can use at most 8192 reservations"));
            }
            None => {
                let at = self.touched.len();
                self.index.insert(id, at);
                self.touched.push(Uploaded { id, error: None, bytes: 0 });
                at
            }
        };
        if self.touched[at].error.is_none() && !self.open.contains_key(&id) {
            match self.store.reservations.lock().take(id, self.caller.tenant) {
                Ok(reservation) => drop(self.open.insert(id, reservation)),
                Err(e) => self.touched[at].error = Some(e),
            }
        }
        if let Some(Err(e)) = self.open.get_mut(&id).map(|r| check(r, offset, len)) {
            self.touched[at].error = Some(e);
            self.open.remove(&id);
            self.store.reservations.lock().finish(id);
            self.store.counters.reservations_abandoned.one();
        }
        let Some(reservation) = self.open.get_mut(&id) else { return Ok(None) };
        let Reservation { slot, sums, written, .. } = &mut **reservation;
        let start = *written as usize;
        let slot = slot.as_mut().map(|slot| slot.bytes_mut()).transpose()?;
        let Some(bytes) = slot.and_then(|bytes| bytes.get_mut(start..start + len)) else { return Ok(None) };
        self.landing = Some(id);
        Ok(Some(UploadBuffer { bytes, sums }))
    }

    /// Records that `len` bytes were written to [`Self::buffer`] and added to its checksums.
    pub fn landed(&mut self, id: ReservationId, len: usize) {
        self.landing = None;
        let Some(reservation) = self.open.get_mut(&id) else { return };
        reservation.written += len as u32;
        if let Some(at) = self.index.get(&id) {
            self.touched[*at].bytes = reservation.written;
        }
        if len > 0 {
            reservation.writer.note_progress(self.store.clock.monotonic());
        }
        // If the client stalls, the reservations that this call does not hold can end.
        if reservation.written == reservation.meta.len
            && let Some(full) = self.open.remove(&id)
        {
            self.store.reservations.lock().give_back(id, full);
        }
    }

    /// Ends the call and returns what it wrote, per reservation, in the order of their first chunk.
    pub fn finish(mut self) -> Vec<Uploaded> {
        std::mem::take(&mut self.touched)
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        let mut reservations = self.store.reservations.lock();
        for (id, reservation) in self.open.drain() {
            if self.landing == Some(id) {
                reservations.finish(id);
                self.store.counters.reservations_abandoned.one();
            } else {
                reservations.give_back(id, reservation);
            }
        }
    }
}

/// Checks that a chunk continues its reservation.
fn check(reservation: &Reservation, offset: u64, bytes: usize) -> Result<()> {
    let (written, len) = (reservation.written, reservation.meta.len);
    if offset != u64::from(written) {
        return Err(Error::new(ErrorKind::InvalidArgument, "a chunk must start at the end of the previous one")
            .with("offset", offset)
            .with("written", written));
    }
    let end = offset.saturating_add(bytes as u64);
    if end > u64::from(len) {
        return Err(Error::new(ErrorKind::WrongSize, "the chunk exceeds the reserved size")
            .with("end", end)
            .with("bytes", len));
    }
    if reservation.slot.is_none() {
        return Err(Error::new(ErrorKind::InvalidArgument, "an upgrade takes no bytes: commit it without writing"));
    }
    Ok(())
}

impl BlockStore {
    /// Fills the whole slot of a reservation with one call of `copy`, which also computes the checksums. Returns the result
    /// of `copy`. If `copy` fails, the reservation is unchanged.
    ///
    /// # Errors
    /// Those of `copy`; `Expired` and `Conflict` if the reservation cannot be written.
    pub fn fill<T>(
        &self,
        caller: Caller,
        id: ReservationId,
        copy: impl FnOnce(&mut [u8], &mut RunningSums) -> Result<T>,
    ) -> Result<T> {
        let mut reservation = self.reservations.lock().take(id, caller.tenant)?;
        let filled = (|| {
            let slot = reservation.slot.as_mut().filter(|_| reservation.written == 0);
            let slot = slot.ok_or_else(|| Error::new(ErrorKind::Conflict, "the reservation takes no bytes"))?;
            let mut sums = RunningSums::with_peaks(reservation.values.is_some());
            let copied = copy(slot.bytes_mut()?, &mut sums)?;
            reservation.sums = sums;
            reservation.written = reservation.meta.len;
            reservation.writer.note_progress(self.clock.monotonic());
            Ok(copied)
        })();
        self.reservations.lock().give_back(id, reservation);
        filled
    }
}
