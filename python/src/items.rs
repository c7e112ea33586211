//! Arguments of gets and puts: keys, parts and their memory.

use kvkeep_client::{GetItem, MemorySlice, Put, PutBlock, PutPart, Retention};
use pyo3::prelude::*;

use crate::args::{self, Parts, opt_seconds};
use crate::buffer::buffers;
use crate::error::invalid_with;
use crate::values::value_layouts;

/// Returns the items of a get and their memory.
pub(crate) fn get_items(
    value: &Bound<'_, PyAny>,
    key_len: Option<usize>,
    parts: Option<&Bound<'_, PyAny>>,
    to: &Bound<'_, PyAny>,
    blocks: Option<&Bound<'_, PyAny>>,
) -> PyResult<(Vec<GetItem>, Vec<MemorySlice>)> {
    let keys = args::keys(value, key_len)?;
    let parts = Parts::of(parts, keys.len())?;
    let buffers = buffers(to, blocks, parts.items(keys.len()), true)?;
    let of_key = |(n, key): (usize, bytes::Bytes)| {
        parts.at(n).iter().map(move |(g, s)| GetItem::part(key.clone(), *g, *s)).collect::<Vec<_>>()
    };
    Ok((keys.into_iter().enumerate().flat_map(of_key).collect(), buffers))
}

/// Options of a put.
pub(crate) struct PutOptions<'a, 'py> {
    pub(crate) parent: Option<&'a Bound<'py, PyAny>>,
    pub(crate) first_block: u32,
    pub(crate) durability: Option<&'a str>,
    pub(crate) keep: bool,
    pub(crate) unordered: bool,
    pub(crate) ttl: Option<f64>,
    pub(crate) priority: i32,
    pub(crate) token_ids: Option<Vec<Vec<u32>>>,
    pub(crate) values: Option<&'a Bound<'py, PyAny>>,
}

/// Returns the blocks of a put with their options.
pub(crate) fn put_blocks(
    value: &Bound<'_, PyAny>,
    key_len: Option<usize>,
    parts: Option<&Bound<'_, PyAny>>,
    from: &Bound<'_, PyAny>,
    block_ids: Option<&Bound<'_, PyAny>>,
    options: PutOptions<'_, '_>,
) -> PyResult<Put<MemorySlice>> {
    let keys = args::keys(value, key_len)?;
    let parts = Parts::of(parts, keys.len())?;
    let buffers = buffers(from, block_ids, parts.items(keys.len()), false)?;
    let layouts = value_layouts(options.values, buffers.len())?;
    let mut buffers = buffers.into_iter().zip(layouts).map(|(buffer, values)| buffer.with_values(values));
    let mut token_ids = options.token_ids.unwrap_or_default();
    if !token_ids.is_empty() && token_ids.len() != keys.len() {
        return Err(invalid_with("token_ids must have one list per key", "lists", token_ids.len()));
    }
    token_ids.resize_with(keys.len(), Vec::new);
    let block = |(n, (key, token_ids)): (usize, (bytes::Bytes, Vec<u32>))| {
        // There is one buffer per part, as checked above.
        let data = parts.at(n).iter().zip(&mut buffers);
        let parts = data.map(|((group, rank), data)| PutPart { group: *group, rank: *rank, data }).collect();
        PutBlock { key, parts, token_ids }
    };
    Ok(Put {
        parent: options.parent.map(args::copied).transpose()?,
        first_block: options.first_block,
        blocks: keys.into_iter().zip(token_ids).enumerate().map(block).collect(),
        durability: args::durability(options.durability)?,
        retention: if options.keep { Retention::Keep } else { Retention::BestEffort },
        unordered: options.unordered,
        ttl: opt_seconds(options.ttl)?,
        priority: options.priority,
    })
}
