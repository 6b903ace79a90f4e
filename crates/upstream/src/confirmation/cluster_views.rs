//! Counts which shards the masters of a cluster confirm in their `CLUSTER NODES` replies. No I/O.

use std::collections::HashMap;

use super::shard::ShardLayout;
use crate::cluster::map::{ClusterView, SlotMap, SlotMaster};
use crate::reported_replicas::ReportedReplicas;
use lockgate_config::url::Address;
use lockgate_core::domain::MonotonicTime;

/// A view that is older than the newest by this much no longer adds replicas.
const VIEW_AGE_MAX_MS: u64 = 2000;

/// The replicas of each master that serves slots, by its node ID.
type ReplicasByMaster = HashMap<Box<str>, ReportedReplicas>;

/// Each master's latest view, with the send time of its query.
#[derive(Debug, Default)]
pub struct ClusterViews(HashMap<Address, (MonotonicTime, ReplicasByMaster)>);

impl ClusterViews {
    /// Records the view of `server`. Returns whether it has the same masters as `map`.
    pub fn record(&mut self, server: &Address, view: &ClusterView, sent_at: MonotonicTime, map: &SlotMap) -> bool {
        let masters = view.replicas_by_master();
        let agrees = masters.len() == map.masters.len() && map.masters.iter().all(|own| masters.contains_key(&own.id));
        self.0.retain(|address, _| map.masters.iter().any(|master| master.address == *address));
        self.0.insert(server.clone(), (sent_at, masters));
        agrees
    }

    /// One layout for each master of `map`.
    pub fn layouts(&self, map: &SlotMap) -> Vec<ShardLayout> {
        let mut views: Vec<_> = map.masters.iter().filter_map(|master| self.0.get(&master.address)).collect();
        views.sort_by_key(|(sent_at, _)| std::cmp::Reverse(*sent_at));
        let layout = |master: &SlotMaster| {
            let agreeing: Vec<_> = views.iter().filter_map(|(at, view)| Some((*at, view.get(&master.id)?))).collect();
            let mut replicas = ReportedReplicas::default();
            let recent = agreeing.iter().take_while(|(at, _)| at.plus_ms(VIEW_AGE_MAX_MS) >= agreeing[0].0);
            recent.for_each(|(_, reported)| replicas.add(reported));
            let majority_at = agreeing.get(map.masters.len() / 2).map(|(at, _)| *at);
            ShardLayout { master: master.address.clone(), replicas, has_sentinels: false, majority_at }
        };
        map.masters.iter().map(layout).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn server(port: u16) -> Address {
        Address::Tcp { host: "h".into(), port }
    }

    fn view(first_shard: &str) -> ClusterView {
        let others = "b h:2@1 master - 0 0 2 up 1\nc h:3@1 master - 0 0 3 up 2\n\
                      e h:5@1 slave,fail b 0 0 2 up\nf h:6@1 slave,nofailover b 0 0 2 up\ng h:7@1 slave,fail? c 0 0 3 up\n\
                      i :0@0 slave,fail,noaddr c 0 0 3 down";
        ClusterView::parse(&format!("{first_shard}\n{others}"), &server(1), Default::default())
    }

    #[test]
    fn a_shard_is_confirmed_by_the_masters_that_know_no_successor() {
        let stable = view("a h:1@1 master - 0 0 1 up 0\nd h:4@1 slave a 0 0 1 up");
        let failed_over = view("a h:1@1 master,fail - 0 0 1 up\nd h:4@1 master - 0 0 7 up 0");
        let map = SlotMap::from_views(std::slice::from_ref(&stable));
        let mut views = ClusterViews::default();
        let majority_at = |views: &ClusterViews| -> Vec<_> {
            views.layouts(&map).iter().map(|layout| layout.majority_at.map(|at| at.0)).collect()
        };
        assert!(views.record(&server(1), &stable, MonotonicTime(10), &map));
        assert_eq!(majority_at(&views), [None; 3]);
        assert!(!views.record(&server(2), &failed_over, MonotonicTime(20), &map));
        assert_eq!(majority_at(&views), [None, Some(10), Some(10)]);
        views.record(&server(3), &stable, MonotonicTime(30), &map);
        assert_eq!(majority_at(&views), [Some(10), Some(20), Some(20)]);
        let replicas: Vec<_> = views.layouts(&map).into_iter().map(|layout| layout.replicas).collect();
        let counts: Vec<_> = replicas.iter().map(|one| (one.excluded.len(), one.unnamed_count)).collect();
        assert_eq!(counts, [(0, 0), (1, 0), (0, 1)]);
        assert_eq!(
            Vec::from_iter(replicas.into_iter().map(|one| one.promotable)),
            [4, 5, 7].map(|port| [server(port)])
        );
    }
}
