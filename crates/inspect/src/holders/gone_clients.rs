//! Finds out for how long no node has had a connection from a holder's IP address. That is a hint for an operator, and frees nothing.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use lockgate_node::peers::{OrEmpty, query};

use super::lookup::{HolderLookup, HolderQuery, HolderReport};

/// The peers are asked about at most this many addresses for one reply.
const ADDRESSES_MAX: usize = 1000;

fn address_of(report: &HolderReport) -> Option<IpAddr> {
    let [address, ..] = report.holder.as_ref()?.client.fields();
    Some(std::str::from_utf8(address?).ok()?.parse::<SocketAddr>().ok()?.ip())
}

impl HolderLookup {
    /// Like [`Self::find_holders`], with [`HolderReport::client_gone_ms`].
    pub async fn describe_holders(&self, queries: &[HolderQuery]) -> Vec<HolderReport> {
        let mut reports = self.find_holders(queries).await;
        let own = reports.iter().filter_map(address_of).map(|address| (address, self.gone_ms(address)));
        let unconnected = own.filter(|(_, gone_ms)| *gone_ms != Some(0)).collect::<BTreeMap<_, _>>();
        let mut gone: BTreeMap<_, _> = unconnected.into_iter().take(ADDRESSES_MAX).collect();
        if !gone.is_empty() && !self.node.membership.is_alone() {
            let request = query::ClientsGone { addresses: gone.keys().copied().collect() };
            let responses = self.node.rpc.query_all(request).await;
            for of_peer in responses.values() {
                for (known, OrEmpty(gone_ms)) in gone.values_mut().zip(of_peer) {
                    *known = known.iter().chain(gone_ms).min().copied();
                }
            }
            // The client may be connected to a silent peer.
            if !responses.silent_peers.is_empty() {
                gone.clear();
            }
        }
        for report in &mut reports {
            let gone_ms = address_of(report).and_then(|address| *gone.get(&address)?);
            report.client_gone_ms = gone_ms.filter(|ms| *ms > 0);
        }
        reports
    }

    pub fn gone_clients_for_peer(&self, addresses: &[IpAddr]) -> Vec<OrEmpty<u64>> {
        addresses.iter().map(|address| OrEmpty(self.gone_ms(*address))).collect()
    }

    fn gone_ms(&self, address: IpAddr) -> Option<u64> {
        self.node.client_addresses.gone_ms(address, self.node.clock.now())
    }
}
