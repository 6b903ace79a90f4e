//! Recovers slots together with peers of format 4, which take no part in rounds for slots. They send `slots` when they think that a move
//! has lost keys, write their leases back by themselves, and open the slots when every peer says that it has done so too.
//! When they stop, they send their `records`.

pub mod answers;
pub mod questions;
pub mod records;
