//! KVKeep's only kernel, `gather.ptx`, as the copies that its table describes. `python/tests/test_gather_kernel.py` interprets its code.

use std::ffi::{CStr, c_char, c_uint, c_void};

use crate::memory::is_device;
use crate::stream::submit;
use crate::{ILLEGAL_ADDRESS, INVALID_HANDLE, INVALID_VALUE, api, need_context};

const MODULE: usize = 0x100;
const FUNCTION: usize = 0x200;

api! {
    cuModuleLoadData(module: *mut usize, image: *const c_char) {
        need_context()?;
        if !CStr::from_ptr(image).to_string_lossy().contains(".entry kvkeep_gather(") { return Err(INVALID_VALUE); }
        *module = MODULE;
        Ok(())
    }
    cuModuleGetFunction(function: *mut usize, module: usize, name: *const c_char) {
        if module != MODULE || CStr::from_ptr(name) != c"kvkeep_gather" { return Err(INVALID_HANDLE); }
        *function = FUNCTION;
        Ok(())
    }
    cuModuleUnload(_module: usize) { need_context() }
    cuLaunchKernel(
        function: usize, grid_x: c_uint, grid_y: c_uint, grid_z: c_uint, block_x: c_uint, block_y: c_uint, block_z: c_uint,
        _shared_bytes: c_uint, stream: usize, parameters: *const *const [[usize; 6]; 85], extra: *const c_void
    ) {
        if function != FUNCTION { return Err(INVALID_HANDLE); }
        let fits = grid_x > 0 && (1..=65_535).contains(&grid_y) && (1..=1024).contains(&block_x);
        if !fits || [grid_z, block_y, block_z] != [1; 3] || !extra.is_null() { return Err(INVALID_VALUE); }
        let table = &**parameters;
        for &[to, from, bytes, rows, to_step, from_step] in table.get(..grid_x as usize).ok_or(ILLEGAL_ADDRESS)?.iter().rev() {
            for row in (0..rows.min(grid_y as usize)).rev() {
                let to = to.wrapping_add(row.wrapping_mul(to_step));
                let from = from.wrapping_add(row.wrapping_mul(from_step));
                if !is_device(to) || !is_device(from) || !(to | from | bytes).is_multiple_of(16) { return Err(ILLEGAL_ADDRESS); }
                submit(to, from, bytes, stream)?;
            }
        }
        Ok(())
    }
}
