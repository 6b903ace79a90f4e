//! Finds the time at which a majority of the Sentinels last confirmed the master, and the replicas that they could promote. No I/O.

use super::report::SentinelReport;
use crate::confirmation::ShardLayout;
use crate::topology::deployment::TopologyReport;
use lockgate_config::url::Address;
use lockgate_core::domain::MonotonicTime;

/// Maximum Sentinels to poll; a typical deployment has three or five.
pub const SENTINELS_MAX: usize = 16;

/// A Sentinel's latest report that named no newer master than the accepted one.
struct Confirmation {
    address: Address,
    sent_at: MonotonicTime,
    report: SentinelReport,
}

impl Confirmation {
    /// One Sentinel can have several addresses, such as a name in the URL and an IP address. Only it lists exactly its peers.
    fn is_from(&self, address: &Address, report: &SentinelReport) -> bool {
        let known = &self.report.peers;
        let peers = &report.peers;
        self.address == *address
            || (!peers.is_empty() && known.len() == peers.len() && peers.iter().all(|peer| known.contains(peer)))
    }
}

/// One confirmation for each Sentinel, newest first.
#[derive(Default)]
pub struct SentinelMajority(Vec<Confirmation>);

impl SentinelMajority {
    /// Records the answer to a poll that was sent at `sent_at`. `accepted` is the report that this node follows, given that answer.
    pub fn record(
        &mut self,
        address: &Address,
        report: SentinelReport,
        sent_at: MonotonicTime,
        accepted: &SentinelReport,
    ) {
        // A Sentinel with an older epoch confirms too: it has yet to hear of the failover, and knows of no later one.
        if accepted.is_same_deployment(&report)
            && (report.vote == accepted.vote || report.vote.epoch < accepted.vote.epoch)
        {
            self.0.retain(|known| !known.is_from(address, &report) && accepted.is_same_deployment(&known.report));
            self.0.push(Confirmation { address: address.clone(), sent_at, report });
            self.0.sort_by_key(|known| std::cmp::Reverse(known.sent_at));
            self.0.truncate(SENTINELS_MAX);
        }
    }

    /// `listed_count` is the number of Sentinels in the URL, which matters only if they list no peers.
    pub fn layout(&self, accepted: &SentinelReport, listed_count: usize) -> ShardLayout {
        let count = if accepted.peers.is_empty() { listed_count } else { accepted.peers.len() + 1 };
        let majority = self.0.get(..=count / 2);
        // Any Sentinel can be elected, and then promotes a replica that it knows. One that its peers no longer list cannot.
        let is_member = |(at, one): &(usize, &Confirmation)| *at <= count / 2 || accepted.peers.contains(&one.address);
        let mut replicas = accepted.reported_replicas();
        self.0.iter().enumerate().filter(is_member).for_each(|(_, one)| replicas.add(&one.report.reported_replicas()));
        replicas.promotable.retain(|replica| *replica != accepted.vote.master);
        let majority_at = majority.and_then(|all| all.last()).map(|oldest| oldest.sent_at);
        ShardLayout { master: accepted.vote.master.clone(), replicas, has_sentinels: true, majority_at }
    }
}

#[cfg(test)]
mod tests {
    use super::super::vote::MasterVote;
    use super::*;

    fn at(port: u16) -> Address {
        Address::Tcp { host: "h".into(), port }
    }

    /// The report of one of the Sentinels 1 to 3. The master is 70, and of its replicas, 73 has priority 0.
    fn report_of(sentinel: u16, replicas: &[u16]) -> SentinelReport {
        SentinelReport {
            vote: MasterVote { master: at(70), epoch: 1 },
            peers: (1..=3).filter(|port| *port != sentinel).map(at).collect(),
            is_promoting_replica: false,
            monitored_master: Some(at(70)),
            replicas: Some(replicas.iter().copied().map(at).collect()),
            excluded_replicas: vec![at(73)],
            replica_count: replicas.len(),
        }
    }

    #[test]
    fn a_sentinel_counts_once_and_a_replica_counts_while_any_knows_it() {
        let mut majority = SentinelMajority::default();
        let accepted = report_of(1, &[71, 73]);
        let mut answer = |address, report, sent_at| {
            majority.record(&at(address), report, MonotonicTime(sent_at), &accepted);
            let ShardLayout { majority_at, replicas, .. } = majority.layout(&accepted, 1);
            (majority_at.map(|at| at.0), replicas.promotable)
        };
        assert_eq!(answer(1, accepted.clone(), 10), (None, vec![at(71)]));
        assert_eq!(answer(9, accepted.clone(), 20), (None, vec![at(71)]), "another address of the first");
        assert_eq!(answer(2, report_of(2, &[72]), 30), (Some(20), vec![at(71), at(72)]));
        assert_eq!(answer(1, accepted.clone(), 40), (Some(30), vec![at(71), at(72)]));
        assert_eq!(answer(3, report_of(3, &[]), 50), (Some(40), vec![at(71), at(72)]));
        assert_eq!(answer(2, report_of(2, &[]), 60), (Some(50), vec![at(71)]));
    }
}
