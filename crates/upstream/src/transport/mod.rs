//! Byte streams for client and upstream connections. Knows nothing about Redis.

pub mod budget;
pub mod peers;
pub mod pipe;
pub mod socket;
pub(crate) mod write_buffer;
