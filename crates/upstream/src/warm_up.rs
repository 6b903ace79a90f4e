//! Opens shared links before they are needed.

use std::rc::Rc;

use super::connect::{Identity, LinkKey};
use super::links::Links;
use super::pools::Lane;
use lockgate_core::domain::Resp;

/// Maximum pools that reconnect immediately when the upstream recovers. The others reconnect on demand.
const RECONNECTED_POOLS_MAX: usize = 32;

impl Links {
    /// Fills the data and lock lanes of Lockgate's own identity up to `links.shared` links, and returns how many it opened. Without
    /// authentication, clients use the same links.
    pub fn warm_up(self: &Rc<Self>) -> usize {
        if let Some(cluster) = self.cluster() {
            return cluster.warm_up();
        }
        let pool = self.pool(LinkKey { identity: Identity::Service, db: self.default_db(), resp: Resp::V2 });
        let mut opened = 0;
        for pool in [Lane::Data, Lane::Locks].map(|lane| pool.lane(lane)) {
            while self.unavailable_reason().is_none() && pool.links.borrow().len() < self.settings().shared {
                self.add_link(&pool);
                opened += 1;
            }
        }
        opened
    }

    /// Opens a link for each pool in use, after the upstream has recovered.
    pub(super) fn reconnect_used_pools(self: &Rc<Self>) {
        for pool in self.all_pools().into_iter().filter(|pool| pool.is_used()).take(RECONNECTED_POOLS_MAX) {
            if self.unavailable_reason().is_some() {
                return;
            }
            if pool.links.borrow().iter().all(|link| !link.is_usable()) {
                self.add_link(&pool);
            }
        }
    }
}
