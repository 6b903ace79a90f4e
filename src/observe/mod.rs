//! Logging, panic isolation, and returning freed memory to the operating system.

pub mod fault;
pub mod log;
pub mod memory;
pub mod seldom;
