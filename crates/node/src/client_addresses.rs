//! From which IP addresses clients are connected to this node, and since when the others have been gone. It goes by the address, because
//! a pool closes connections while its process lives.

use std::collections::HashMap;
use std::net::IpAddr;

use parking_lot::Mutex;

use lockgate_core::domain::MonotonicTime;

/// Beyond this number of addresses, the half of the disconnected ones that left first is forgotten.
const ADDRESSES_MAX: usize = 1 << 16;

#[derive(Debug, Default, Clone, Copy)]
struct Connections {
    count: usize,
    closed_at: MonotonicTime,
}

#[derive(Debug, Default)]
pub struct ClientAddresses(Mutex<HashMap<IpAddr, Connections>>);

impl ClientAddresses {
    pub fn on_connect(&self, address: IpAddr) {
        let mut all = self.0.lock();
        if all.len() >= ADDRESSES_MAX && all.len().is_power_of_two() && !all.contains_key(&address.to_canonical()) {
            let mut ends: Vec<_> = all.values().filter(|one| one.count == 0).map(|one| one.closed_at).collect();
            ends.sort_unstable();
            let median = ends.get(ends.len() / 2).copied().unwrap_or_default();
            all.retain(|_, one| one.count > 0 || one.closed_at > median);
        }
        all.entry(address.to_canonical()).or_default().count += 1;
    }

    pub fn on_disconnect(&self, address: IpAddr, now: MonotonicTime) {
        self.0
            .lock()
            .entry(address.to_canonical())
            .and_modify(|one| *one = Connections { count: one.count - 1, closed_at: now });
    }

    /// For how long this node has had no connection from `address`: 0 while it has one, and `None` if it remembers none.
    pub fn gone_ms(&self, address: IpAddr, now: MonotonicTime) -> Option<u64> {
        let Connections { count, closed_at } = *self.0.lock().get(&address.to_canonical())?;
        Some(if count > 0 { 0 } else { (now.micros_since(closed_at) / 1000).max(1) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_gone_with_its_last_connection_and_is_forgotten_for_later_ones() {
        let at = |ms| MonotonicTime::default().plus_ms(ms);
        let ip = |number: u32| IpAddr::from(number.to_be_bytes());
        let addresses = ClientAddresses::default();
        [0, 0, 1].into_iter().for_each(|number| addresses.on_connect(ip(number)));
        addresses.on_disconnect(ip(0), at(10));
        assert_eq!([0, 2].map(|number| addresses.gone_ms(ip(number), at(15))), [Some(0), None]);
        addresses.on_disconnect(ip(0), at(20));
        assert_eq!(addresses.gone_ms(ip(0), at(50)), Some(30));
        for number in 2..=ADDRESSES_MAX as u32 {
            addresses.on_connect(ip(number));
            addresses.on_disconnect(ip(number), at(100 + u64::from(number)));
        }
        assert_eq!([0, 1].map(|number| addresses.gone_ms(ip(number), at(50))), [None, Some(0)]);
    }
}
