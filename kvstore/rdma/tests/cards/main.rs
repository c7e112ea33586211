//! What needs no real device.

mod ports;
mod reads;
#[path = "../../../../tests/src/seeds.rs"]
mod seeds;
mod slots;
