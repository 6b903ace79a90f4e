//! Decides which deployment (one set of Redis servers) the addresses in a Sentinel or cluster URL belong to.
//!
//! Addresses get reused, so an address in the URL can lead to another deployment. Epochs are comparable only within one deployment, so the
//! deployment must be chosen before the newest epoch is.

pub trait TopologyReport {
    /// Whether both reports describe the same deployment, perhaps at different times.
    fn is_same_deployment(&self, other: &Self) -> bool;
}

/// The topology reports of the Sentinels or cluster nodes that currently respond.
pub struct Reports<'a, R> {
    pub listed: Vec<&'a R>,
    /// Reports from addresses that are not in the URL, but that members of the current deployment have announced.
    pub discovered: Vec<&'a R>,
    pub listed_total: usize,
}

impl<'a, R: TopologyReport> Reports<'a, R> {
    /// A report of the deployment that more than half of the URL's addresses belong to.
    pub fn majority(&self) -> Option<&'a R> {
        self.listed.iter().copied().find(|report| 2 * votes(&self.listed, report) > self.listed_total)
    }

    /// A report of the deployment with the most addresses in the URL; `None` on a tie. Used at startup, once no more answers are expected.
    pub fn plurality(&self) -> Option<&'a R> {
        let count = |report: &R| votes(&self.listed, report);
        let best = self.listed.iter().copied().max_by_key(|report| count(report))?;
        let is_tied = self.listed.iter().any(|other| !best.is_same_deployment(other) && count(other) == count(best));
        (!is_tied).then_some(best)
    }

    /// A report of the deployment that replaces `current`. It needs a majority of the URL's addresses, and more responding members than
    /// `current`. Silence of `current` alone is not enough, because its clients may still hold locks.
    pub fn replacement(&self, current: &R) -> Option<&'a R> {
        let members = |report: &R| votes(&self.listed, report) + votes(&self.discovered, report);
        self.majority().filter(|other| !current.is_same_deployment(other) && members(other) > members(current))
    }
}

fn votes<R: TopologyReport>(reports: &[&R], candidate: &R) -> usize {
    reports.iter().filter(|report| candidate.is_same_deployment(report)).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    impl TopologyReport for u8 {
        fn is_same_deployment(&self, other: &Self) -> bool {
            self == other
        }
    }

    /// One letter for each address: its deployment, or `-` if it does not answer.
    fn reports<'a>(listed: &'a str, discovered: &'a str) -> Reports<'a, u8> {
        let answers = |text: &'a str| text.as_bytes().iter().filter(|letter| **letter != b'-').collect();
        Reports { listed: answers(listed), discovered: answers(discovered), listed_total: listed.len() }
    }

    #[test]
    fn the_first_choice_needs_a_majority_or_a_clear_plurality() {
        for (listed, majority, plurality) in [
            ("baa", Some(&b'a'), Some(&b'a')),
            ("a--", None, Some(&b'a')),
            ("aab--", None, Some(&b'a')),
            ("ab-", None, None),
            ("---", None, None),
        ] {
            let reports = reports(listed, "");
            assert_eq!((reports.majority(), reports.plurality()), (majority, plurality), "{listed}");
        }
    }

    #[test]
    fn replacement_needs_a_majority_of_listed_addresses_and_more_members() {
        for (listed, discovered, is_replaced) in [
            ("aab", "", false),
            ("--b", "", false),
            ("-b", "bb", false),
            ("b", "aa", false),
            ("b", "a-", false),
            ("bba", "aa", false),
            ("b", "--", true),
            ("bba", "", true),
        ] {
            let replacement = reports(listed, discovered).replacement(&b'a');
            assert_eq!(replacement, is_replaced.then_some(&b'b'), "{listed} {discovered}");
        }
    }
}
