//! Whether the upstream is on this machine. Such a server takes all clients of Lockgate for local ones.

use std::collections::HashMap;
use std::io::ErrorKind;
use std::net::{IpAddr, UdpSocket};
use std::time::Duration;

use parking_lot::Mutex;

use lockgate_config::url::Address;

/// With more hosts than this, all are forgotten.
const HOSTS_MAX: usize = 256;

/// The hosts that have been looked up, and whether each is this machine. It spares each new client a lookup.
#[derive(Default)]
pub struct LocalUpstream(Mutex<HashMap<String, bool>>);

impl LocalUpstream {
    /// A host that does not resolve within `timeout` counts as another machine, and is looked up again the next time.
    pub async fn is_on_this_machine(&self, address: &Address, timeout: Duration) -> bool {
        let Address::Tcp { host, port } = address else { return matches!(address, Address::Unix(_)) };
        if let Some(is_local) = self.0.lock().get(host) {
            return *is_local;
        }
        let lookup = tokio::time::timeout(timeout, tokio::net::lookup_host((host.as_str(), *port)));
        let Ok(Ok(mut addresses)) = lookup.await else { return false };
        let is_local = addresses.any(|address| is_own_address(address.ip().to_canonical()));
        let mut hosts = self.0.lock();
        if hosts.len() >= HOSTS_MAX {
            hosts.clear();
        }
        hosts.insert(host.clone(), is_local);
        is_local
    }
}

fn is_own_address(ip: IpAddr) -> bool {
    // A connection to 0.0.0.0 goes to the loopback.
    if ip.is_loopback() || ip.is_unspecified() {
        return true;
    }
    // The list needs a netlink socket, which a sandbox may forbid.
    let Ok(interfaces) = nix::ifaddrs::getifaddrs() else { return may_be_own_address(ip) };
    interfaces.filter_map(|interface| interface.address).any(|address| {
        let v4 = address.as_sockaddr_in().map(|address| IpAddr::V4(address.ip()));
        v4.or_else(|| address.as_sockaddr_in6().map(|address| IpAddr::V6(address.ip()))) == Some(ip)
    })
}

/// Only the kernel's refusal to bind an address shows that it is another machine's. With `ip_nonlocal_bind`, it refuses none.
fn may_be_own_address(ip: IpAddr) -> bool {
    !UdpSocket::bind((ip, 0)).is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_the_list_of_interfaces_each_of_their_addresses_is_still_recognized() {
        let addresses =
            nix::ifaddrs::getifaddrs().unwrap().filter_map(|interface| Some(interface.address?.as_sockaddr_in()?.ip()));
        let own: Vec<IpAddr> = addresses.map(IpAddr::V4).collect();
        assert!(!own.is_empty() && own.into_iter().all(may_be_own_address));
    }
}
