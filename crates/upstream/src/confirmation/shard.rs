//! What is known about one master and its replicas. No I/O.

use super::replication::{OffsetHistory, ReplicationReport, StreamPosition};
use lockgate_config::url::Address;
use lockgate_core::domain::MonotonicTime;

/// The confirmation time of a master that no failover can replace.
const ALWAYS: MonotonicTime = MonotonicTime(u64::MAX);

/// The replicas that a failover could promote. One that a majority reports as down is not among them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum PromotableReplicas {
    #[default]
    Unknown,
    /// Lockgate's user may not list them.
    Denied,
    Known(Vec<Address>),
}

/// What the Sentinels or the cluster's masters report about one master.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardLayout {
    pub master: Address,
    pub replicas: PromotableReplicas,
    /// A majority knew no newer master when it answered queries that were sent at this time or later.
    pub majority_at: Option<MonotonicTime>,
}

#[derive(Debug)]
struct Replica {
    address: Address,
    /// The send time of the last query that showed it following the master.
    confirmed_at: Option<MonotonicTime>,
    position: Option<StreamPosition>,
    replicated_at: Option<MonotonicTime>,
}

#[derive(Debug)]
pub struct Shard {
    layout: ShardLayout,
    replicas: Vec<Replica>,
    offsets: OffsetHistory,
    /// The servers that refused their last query, with the error line.
    denials: Vec<(Address, String)>,
}

impl Shard {
    pub fn new(layout: ShardLayout) -> Self {
        let (replicas, offsets, denials) = Default::default();
        let mut shard = Shard { layout: layout.clone(), replicas, offsets, denials };
        shard.set_layout(layout);
        shard
    }

    pub fn master(&self) -> &Address {
        &self.layout.master
    }

    pub fn replica_count(&self) -> usize {
        self.replicas.len()
    }

    /// The master and its promotable replicas.
    pub fn servers(&self) -> impl Iterator<Item = &Address> {
        std::iter::once(self.master()).chain(self.replicas.iter().map(|replica| &replica.address))
    }

    pub fn set_layout(&mut self, layout: ShardLayout) {
        let addresses = if let PromotableReplicas::Known(addresses) = &layout.replicas { &addresses[..] } else { &[] };
        self.replicas.retain(|replica| addresses.contains(&replica.address));
        self.denials.retain(|(address, _)| *address == layout.master || addresses.contains(address));
        for address in addresses {
            if !self.replicas.iter().any(|replica| replica.address == *address) {
                let (confirmed_at, position, replicated_at) = Default::default();
                self.replicas.push(Replica { address: address.clone(), confirmed_at, position, replicated_at });
            }
        }
        self.layout = ShardLayout { majority_at: layout.majority_at.max(self.layout.majority_at), ..layout };
    }

    /// Records what `server`, one of [`Shard::servers`], answered to a query that was sent at `sent_at`.
    pub fn record_report(&mut self, server: &Address, report: ReplicationReport, sent_at: MonotonicTime) {
        self.denials.retain(|(address, _)| address != server);
        let replica = self.replicas.iter_mut().find(|replica| replica.address == *server);
        match (report, replica) {
            // A missing permission must not stop locking, so an answer of this kind counts as a confirmation.
            (ReplicationReport::Denied(line), replica) => {
                self.denials.push((server.clone(), line));
                replica.into_iter().for_each(|replica| replica.confirmed_at = Some(sent_at));
            }
            (ReplicationReport::Master(position), None) => self.offsets.record(position, sent_at),
            // The replica may know its master under another address.
            (ReplicationReport::Replica { master, position }, Some(replica))
                if master == self.layout.master || self.offsets.is_same_stream(&position) =>
            {
                (replica.confirmed_at, replica.position) = (Some(sent_at), Some(position));
            }
            (ReplicationReport::Master(_) | ReplicationReport::Replica { .. }, _) => {}
        }
        for replica in &mut self.replicas {
            let reached = replica.position.as_ref().and_then(|position| self.offsets.replicated_at(position));
            replica.replicated_at = replica.replicated_at.max(reached);
        }
    }

    /// The latest time at which the master is known not to have been replaced.
    pub fn confirmed_at(&self) -> Option<MonotonicTime> {
        let by_replicas = match self.layout.replicas {
            PromotableReplicas::Unknown => None,
            _ => self.replicas.iter().map(|replica| replica.confirmed_at).min().unwrap_or(Some(ALWAYS)),
        };
        by_replicas.max(self.layout.majority_at)
    }

    /// Whichever replica is promoted has every write that the master had answered by this time.
    pub fn replicated_at(&self) -> Option<MonotonicTime> {
        self.replicas.iter().map(|replica| replica.replicated_at).min().flatten()
    }

    /// A query that Lockgate's user may not make, described for operators.
    pub fn denial(&self) -> Option<String> {
        match (&self.layout.replicas, self.denials.first()) {
            (PromotableReplicas::Denied, _) => Some("the Sentinels refuse SENTINEL REPLICAS".into()),
            (_, denial) => denial.map(|(server, line)| format!("{server} refuses INFO replication ({line})")),
        }
    }
}
