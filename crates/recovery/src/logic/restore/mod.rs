//! Decides what a node restores from its ledgers. The nodes exchange [`Digest`]s to find out who has the latest record of each key, and
//! that node turns its record into a step for the master.

mod decision;
mod digest;
mod steps;
#[cfg(test)]
mod tests;

pub use digest::{DIGEST_BYTES, Digest, DigestSet, encode_digests};
pub use steps::{
    Cutoffs, LostLease, Resolution, Trust, WritePhase, apply_digests, claim_locks, collect_digests, collect_extensions,
    collect_highest_numbers, collect_unclaimed_locks, has_displaced_holder, has_superseded_lease, recovery_steps,
    resolve_mismatch, unrestored_lease,
};
