//! Chooses the master from the votes of several Sentinels, which may be outdated, partitioned or in disagreement.

use lockgate_config::url::Address;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MasterVote {
    pub master: Address,
    /// The configuration epoch, which each failover increases.
    pub epoch: u64,
}

/// Chooses the master. `reported` holds the votes of the responding Sentinels, out of `sentinel_count`; `known` is the previous choice.
///
/// The highest epoch wins, as among the Sentinels themselves, and then the most votes. An epoch below the known one is accepted only if a
/// majority of all Sentinels agrees on it, which means that they were recreated.
pub fn choose_master(reported: &[MasterVote], sentinel_count: usize, known: Option<&MasterVote>) -> Option<MasterVote> {
    let newest = reported.iter().map(|reported| reported.epoch).max()?;
    if known.is_some_and(|known| known.epoch > newest) {
        return reported
            .iter()
            .find(|candidate| 2 * count_matching_votes(reported, candidate) > sentinel_count)
            .or(known)
            .cloned();
    }
    let newest = reported.iter().filter(|reported| reported.epoch == newest);
    // On a tie, prefer the previously known master.
    let is_known = |vote: &MasterVote| known.is_some_and(|known| known.master == vote.master);
    newest.max_by_key(|candidate| (count_matching_votes(reported, candidate), is_known(candidate))).cloned()
}

fn count_matching_votes(reported: &[MasterVote], candidate: &MasterVote) -> usize {
    reported.iter().filter(|other| *other == candidate).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn vote(port: u16, epoch: u64) -> MasterVote {
        MasterVote { master: Address::Tcp { host: "10.0.0.1".into(), port }, epoch }
    }

    #[test]
    fn newest_epoch_wins_against_a_majority() {
        let reported = [vote(1, 4), vote(1, 4), vote(2, 5)];
        assert_eq!(choose_master(&reported, 3, Some(&vote(1, 4))), Some(vote(2, 5)));
    }

    #[test]
    fn equal_epochs_are_decided_by_votes_then_by_the_known_master() {
        assert_eq!(choose_master(&[vote(1, 4), vote(2, 4), vote(2, 4)], 3, None), Some(vote(2, 4)));
        for known in [1, 2] {
            assert_eq!(choose_master(&[vote(1, 4), vote(2, 4)], 3, Some(&vote(known, 4))), Some(vote(known, 4)));
        }
    }

    #[test]
    fn partitioned_sentinel_cannot_restore_an_old_master() {
        assert_eq!(choose_master(&[vote(1, 3)], 3, Some(&vote(2, 5))), Some(vote(2, 5)));
        assert_eq!(choose_master(&[vote(1, 3), vote(3, 4)], 3, Some(&vote(2, 5))), Some(vote(2, 5)));
    }

    #[test]
    fn older_epoch_is_accepted_once_a_majority_agrees() {
        let known = vote(2, 5);
        assert_eq!(choose_master(&[vote(1, 0)], 3, Some(&known)), Some(known.clone()));
        assert_eq!(choose_master(&[vote(1, 0), vote(1, 0)], 3, Some(&known)), Some(vote(1, 0)));
    }

    #[test]
    fn no_votes_give_no_master() {
        assert_eq!(choose_master(&[], 3, Some(&vote(1, 1))), None);
    }
}
