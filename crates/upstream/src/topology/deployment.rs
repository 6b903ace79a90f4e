//! Decides which deployment (one set of Redis servers) the addresses in a Sentinel or cluster URL belong to.
//!
//! Addresses get reused, so an address in the URL can lead to another deployment. Epochs are comparable only within one deployment, so the
//! deployment must be chosen before the newest epoch is.

pub trait TopologyReport {
    /// Whether both reports describe the same deployment, perhaps at different times.
    fn is_same_deployment(&self, other: &Self) -> bool;
}

/// The topology reports of the Sentinels or cluster nodes that currently respond.
pub struct TopologyReports<'a, R> {
    pub from_url_addresses: Vec<&'a R>,
    /// Reports from addresses that are not in the URL, but that members of the current deployment have announced.
    pub from_discovered_peers: Vec<&'a R>,
    pub url_address_count: usize,
}

impl<'a, R: TopologyReport> TopologyReports<'a, R> {
    /// A report of the deployment that more than half of the URL's addresses belong to.
    pub fn majority(&self) -> Option<&'a R> {
        self.from_url_addresses
            .iter()
            .copied()
            .find(|report| 2 * count_same_deployment(&self.from_url_addresses, report) > self.url_address_count)
    }

    /// A report of the deployment with the most addresses in the URL; `None` on a tie. Used at startup, once no more answers are expected.
    pub fn plurality_deployment(&self) -> Option<&'a R> {
        let count = |report: &R| count_same_deployment(&self.from_url_addresses, report);
        let best = self.from_url_addresses.iter().copied().max_by_key(|report| count(report))?;
        let is_tied =
            self.from_url_addresses.iter().any(|other| !best.is_same_deployment(other) && count(other) == count(best));
        (!is_tied).then_some(best)
    }

    /// A report of the deployment that replaces `current`. It needs a majority of the URL's addresses, and more responding members than
    /// `current`. Silence of `current` alone is not enough, because its clients may still hold locks.
    pub fn replacing_deployment(&self, current: &R) -> Option<&'a R> {
        let members = |report: &R| {
            count_same_deployment(&self.from_url_addresses, report)
                + count_same_deployment(&self.from_discovered_peers, report)
        };
        self.majority().filter(|other| !current.is_same_deployment(other) && members(other) > members(current))
    }
}

fn count_same_deployment<R: TopologyReport>(reports: &[&R], candidate: &R) -> usize {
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
    fn reports<'a>(listed: &'a str, discovered: &'a str) -> TopologyReports<'a, u8> {
        let answers = |text: &'a str| text.as_bytes().iter().filter(|letter| **letter != b'-').collect();
        TopologyReports {
            from_url_addresses: answers(listed),
            from_discovered_peers: answers(discovered),
            url_address_count: listed.len(),
        }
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
            assert_eq!((reports.majority(), reports.plurality_deployment()), (majority, plurality), "{listed}");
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
            let replacement = reports(listed, discovered).replacing_deployment(&b'a');
            assert_eq!(replacement, is_replaced.then_some(&b'b'), "{listed} {discovered}");
        }
    }
}
