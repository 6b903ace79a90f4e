//! Records complete histories of real runs and checks them for violations of the lock guarantees. See `docs/testing/histories.md`.

pub mod check;
mod client;
mod faults;
pub mod fleet;
pub mod foreign;
mod gate;
mod libraries;
mod namespace;
mod people;
pub mod record;
pub mod run;
mod servers;
mod tap;
mod watchers;
