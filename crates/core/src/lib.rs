//! Lock logic without I/O: domain types, the wait queue of a key, and deadlock detection. Time is passed in.

pub mod domain;
pub mod locks;
pub mod testing;
pub mod text;
