//! Chooses the calls of a script whose effect is read in order to find locks. A script on data must cost almost nothing in the long run, and
//! a script that has been busy with other keys must not miss the first locks of a new family.

use lockgate_core::domain::MonotonicTime;

/// A script's first calls are all sampled. Later ones are sampled ever more rarely, down to one in [`SAMPLE_INTERVAL_MAX`].
const FIRST_SAMPLES: u64 = 32;
const SAMPLE_INTERVAL_MAX: u64 = 1024;
/// In addition, this many of a script's first calls in each family are sampled. The very first can be a release that finds no lock.
const SAMPLES_PER_FAMILY: u8 = 4;
/// A script earns one sample in a new family per interval, and can save up [`FAMILY_SAMPLES_SAVED_MAX`]. The limit is needed because each
/// name without an ID, such as an email address, is a family of its own.
const FAMILY_SAMPLE_INTERVAL_US: u64 = 100_000;
const FAMILY_SAMPLES_SAVED_MAX: u64 = 32;
const FAMILY_SLOTS: usize = 1024;

/// Samples ever more rarely.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct Sampler {
    calls: u64,
    next_sample: u64,
}

impl Sampler {
    /// Counts a call, and returns whether it is sampled.
    pub fn count_call(&mut self) -> bool {
        self.calls += 1;
        let is_sampled = self.calls >= self.next_sample;
        if is_sampled {
            // An odd interval does not keep hitting the same step of a client's cycle.
            self.next_sample = self.calls + ((self.calls / FIRST_SAMPLES).min(SAMPLE_INTERVAL_MAX) | 1);
        }
        is_sampled
    }
}

/// Limits the rate at which one script is sampled beyond its [`Sampler`].
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct SampleRate {
    /// The time at which the script will have earned back all the samples that it has taken.
    refilled_at: MonotonicTime,
}

impl SampleRate {
    pub fn try_take(&mut self, now: MonotonicTime) -> bool {
        let has_sample = self.refilled_at.micros_since(now) < FAMILY_SAMPLES_SAVED_MAX * FAMILY_SAMPLE_INTERVAL_US;
        if has_sample {
            self.refilled_at = MonotonicTime(self.refilled_at.max(now).0 + FAMILY_SAMPLE_INTERVAL_US);
        }
        has_sample
    }
}

/// The number of samples for each recent pair of script and family. A pair that has lost its slot to another counts as new.
#[derive(Debug, Default)]
pub(super) struct FamilySamples(Vec<(u64, u8)>);

impl FamilySamples {
    /// Returns whether a call is sampled. `hash` stands for its script and the family of its key.
    pub fn try_take(&mut self, hash: u64, rate: &mut SampleRate, now: impl FnOnce() -> MonotonicTime) -> bool {
        self.0.resize(FAMILY_SLOTS, (0, 0));
        let slot = &mut self.0[(hash >> 32) as usize % FAMILY_SLOTS];
        let samples = if slot.0 == hash { slot.1 } else { 0 };
        let is_sampled = samples < SAMPLES_PER_FAMILY && rate.try_take(now());
        if is_sampled {
            *slot = (hash, samples + 1);
        }
        is_sampled
    }
}
