//! Which keys may be locks, and which families of keys are.

mod candidates;
mod families;
mod script_text;
#[cfg(test)]
mod tests;

pub use candidates::{Attempt, Candidate, Candidates};
pub use families::Families;
pub use script_text::only_ends_or_extends;
