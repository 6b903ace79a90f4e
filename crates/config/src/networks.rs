//! Addresses and networks, as in `["10.0.0.0/8", "::1", "unix"]`.

use std::net::IpAddr;

/// A set of IP networks, optionally including unix socket peers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Networks {
    ranges: Vec<(IpAddr, u8)>,
    /// The set includes peers on a unix socket.
    pub includes_unix: bool,
}

impl Networks {
    /// Parses a list of addresses, CIDR networks and `unix`. The error shows the valid forms.
    pub(super) fn parse(entries: &[String]) -> Result<Networks, String> {
        let mut networks = Networks::default();
        for entry in entries {
            if entry == "unix" {
                networks.includes_unix = true;
                continue;
            }
            let (address, bits) =
                entry.split_once('/').map_or((entry.as_str(), None), |(address, bits)| (address, Some(bits)));
            let address: Option<IpAddr> = address.parse().ok();
            let max_bits = if address.is_some_and(|address| address.is_ipv4()) { 32 } else { 128 };
            let bits = bits.map_or(Some(max_bits), |bits| bits.parse().ok().filter(|bits| *bits <= max_bits));
            let (Some(address), Some(bits)) = (address, bits) else {
                return Err(format!(
                    "invalid address '{entry}'; use \"10.0.0.7\", \"10.0.0.0/8\", \"fd00::/8\" or \"unix\""
                ));
            };
            networks.ranges.push((address, bits));
        }
        Ok(networks)
    }

    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty() && !self.includes_unix
    }

    /// Whether `address` is in one of the networks. An IPv4-mapped IPv6 address is treated as IPv4.
    pub fn contains(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        self.ranges.iter().any(|(network, bits)| match (network, address) {
            (IpAddr::V4(network), IpAddr::V4(address)) => {
                let differing_bits = network.to_bits() ^ address.to_bits();
                differing_bits.checked_shr(32 - u32::from(*bits)).unwrap_or(0) == 0
            }
            (IpAddr::V6(network), IpAddr::V6(address)) => {
                let differing_bits = network.to_bits() ^ address.to_bits();
                differing_bits.checked_shr(128 - u32::from(*bits)).unwrap_or(0) == 0
            }
            _ => false,
        })
    }

    pub(super) fn to_strings(&self) -> Vec<String> {
        let format_range = |(address, bits): &(IpAddr, u8)| match (address, bits) {
            (IpAddr::V4(_), 32) | (IpAddr::V6(_), 128) => address.to_string(),
            _ => format!("{address}/{bits}"),
        };
        self.ranges.iter().map(format_range).chain(self.includes_unix.then(|| "unix".to_owned())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_network_contains_exactly_its_addresses() {
        let parse = |entries: &[&str]| Networks::parse(&entries.iter().map(ToString::to_string).collect::<Vec<_>>());
        let networks = parse(&["10.0.0.0/8", "192.0.2.7", "fd00::/8", "unix"]).expect("valid networks");
        let has = |address: &str| networks.contains(address.parse().expect("an address"));
        for address in ["10.255.0.1", "192.0.2.7", "::ffff:10.1.1.1", "fdff::1"] {
            assert!(has(address), "{address}");
        }
        for address in ["11.0.0.1", "192.0.2.8", "fe00::1", "::1", "::a00:1"] {
            assert!(!has(address), "{address}");
        }
        assert_eq!(networks.to_strings(), ["10.0.0.0/8", "192.0.2.7", "fd00::/8", "unix"]);
        let all = parse(&["0.0.0.0/0"]).expect("a valid network");
        assert!(all.contains("203.0.113.9".parse().expect("an address")) && !all.includes_unix);
        for bad in ["10.0.0.0/33", "10.0.0", "", "::1/129", "host", "10.0.0.0/x"] {
            assert!(parse(&[bad]).is_err_and(|message| message.contains("10.0.0.0/8")), "{bad}");
        }
    }
}
