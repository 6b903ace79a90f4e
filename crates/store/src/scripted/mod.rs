//! Locks on a single master, or on the masters of a cluster. Each transition is one Lua script.

mod arg_buffer;
mod decode;
mod encode;
mod runner;
mod store;

pub use arg_buffer::ArgBuffer;
pub(crate) use decode::{Decoder, parse_holder};
pub(crate) use encode::{Encoder, extend_args};
pub use runner::Runner;
pub use store::MAX_BATCH_CALLS;
pub(crate) use store::ScriptedStore;
