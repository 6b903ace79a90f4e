//! Several simulated servers that work together. Each step takes effect at once; the caller decides when it happens.

pub mod cluster;
pub mod sentinels;
pub mod servers;

use super::address::ServerIndex;
use servers::Servers;

/// How often `Deployment::tick` is called.
pub const TICK_MS: u64 = 50;

pub trait Deployment {
    fn servers(&self) -> &Servers;

    /// The upstream URL.
    fn url(&self) -> String;

    /// The latest master of `key`, whether or not all servers know of it.
    fn master_of(&self, key: &[u8]) -> ServerIndex;

    /// Does what the servers do by themselves, such as replication.
    fn tick(&self, rng: &mut fastrand::Rng);
}
