//! Totals for each family, for `LOCK.PROFILE`. The memory is fixed, however many names the clients use.

mod durations;
mod families;
mod family;
mod hot_keys;
mod labels;
mod pattern;
#[cfg(test)]
mod tests;
mod totals;

pub use durations::Durations;
pub use families::Families;
pub use family::Family;
pub use hot_keys::HOTTEST_MAX;
pub use labels::{FamilySample, LabelTotals};
pub use totals::{Counts, FamilyTotals, Overlap, merge_families, sort_by_cost};
