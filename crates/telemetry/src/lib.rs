//! Logging, events, the audit log, panic isolation, and returning freed memory to the operating system.

pub mod audit;
pub mod events;
pub mod log;
pub mod memory;
pub mod panic_guard;
pub mod rate_limit;
