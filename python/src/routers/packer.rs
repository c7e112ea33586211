//! Writes MessagePack to memory, which cannot fail. Like msgspec, it chooses the shortest form of each value.

use rmp::encode::{self, ByteBuf};

#[derive(Default)]
pub(super) struct Packer(ByteBuf);

impl Packer {
    pub(super) fn array(&mut self, len: usize) -> &mut Self {
        let Ok(_) = encode::write_array_len(&mut self.0, len as u32);
        self
    }

    pub(super) fn map(&mut self, len: usize) -> &mut Self {
        let Ok(_) = encode::write_map_len(&mut self.0, len as u32);
        self
    }

    pub(super) fn signed(&mut self, value: i64) -> &mut Self {
        let Ok(_) = encode::write_sint(&mut self.0, value);
        self
    }

    pub(super) fn unsigned(&mut self, value: u64) -> &mut Self {
        let Ok(_) = encode::write_uint(&mut self.0, value);
        self
    }

    pub(super) fn text(&mut self, value: &str) -> &mut Self {
        let Ok(()) = encode::write_str(&mut self.0, value);
        self
    }

    pub(super) fn binary(&mut self, value: &[u8]) -> &mut Self {
        let Ok(()) = encode::write_bin(&mut self.0, value);
        self
    }

    pub(super) fn optional<T>(&mut self, value: Option<T>, write: impl FnOnce(&mut Self, T) -> &mut Self) -> &mut Self {
        if let Some(value) = value {
            return write(self, value);
        }
        let Ok(()) = encode::write_nil(&mut self.0);
        self
    }

    pub(super) fn list<T>(
        &mut self,
        values: impl ExactSizeIterator<Item = T>,
        write: impl Fn(&mut Self, T) -> &mut Self,
    ) -> &mut Self {
        self.array(values.len());
        values.fold(self, write)
    }

    /// Appends values that are encoded already.
    pub(super) fn raw(&mut self, values: &[u8]) -> &mut Self {
        self.0.as_mut_vec().extend_from_slice(values);
        self
    }

    pub(super) fn take(&mut self) -> Vec<u8> {
        std::mem::take(self.0.as_mut_vec())
    }
}
