//! What needs no real device.

mod ports;
mod reads;
#[path = "../../../../tests/server/src/seeds.rs"]
mod seeds;
mod slots;
