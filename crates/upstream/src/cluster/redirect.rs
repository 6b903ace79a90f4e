//! Parses the errors with which a cluster node redirects or postpones a command.

use super::slot::Slot;
use lockgate_config::url::Address;

/// Why a node did not run a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Redirect {
    /// `MOVED`: another node serves the slot. An empty host means the host of the replying node.
    Moved(Slot, Address),
    /// `ASK`: the slot is migrating, and the key has already moved or must be created on the target.
    Ask(Address),
    /// `TRYAGAIN`: only some of the keys have migrated.
    TryAgain,
    /// `CLUSTERDOWN`: no node currently serves the slot.
    ClusterDown,
    /// `READONLY`: the node is no longer a master.
    NotMaster,
}

impl Redirect {
    /// Parses an error line, including `-` and CRLF. `None` if it is an ordinary command error.
    pub(super) fn parse(line: &[u8], sender: &Address) -> Option<Redirect> {
        let text = std::str::from_utf8(line.strip_prefix(b"-")?).ok()?.trim_end();
        let mut fields = text.split(' ');
        match fields.next()? {
            "MOVED" => {
                let slot = Slot::from_number(fields.next()?.parse().ok()?)?;
                Some(Redirect::Moved(slot, parse_address(fields.next()?, sender)?))
            }
            "ASK" => Some(Redirect::Ask(parse_address(fields.nth(1)?, sender)?)),
            "TRYAGAIN" => Some(Redirect::TryAgain),
            "CLUSTERDOWN" => Some(Redirect::ClusterDown),
            "READONLY" => Some(Redirect::NotMaster),
            _ => None,
        }
    }

    /// Parses the error reply of a script. A script can return any text, and a fake redirect would rerun it forever. So only the server's
    /// exact messages and redirects to another node count.
    pub(super) fn parse_script_error(line: &[u8], sender: &Address, slot: Option<Slot>) -> Option<Redirect> {
        const SERVER_ERRORS: [&[u8]; 6] = [
            b"-TRYAGAIN Multiple keys request during rehashing of slot\r\n",
            b"-CLUSTERDOWN Hash slot not served\r\n",
            b"-CLUSTERDOWN The cluster is down\r\n",
            b"-CLUSTERDOWN The cluster is down and only accepts read commands\r\n",
            b"-READONLY You can't write against a read only replica.\r\n",
            b"-READONLY You can't write against a read only slave.\r\n",
        ];
        Redirect::parse(line, sender).filter(|redirect| match redirect {
            Redirect::Moved(to, address) => Some(*to) == slot && address != sender,
            Redirect::Ask(address) => address != sender,
            Redirect::TryAgain => SERVER_ERRORS.contains(&line),
            Redirect::ClusterDown | Redirect::NotMaster => SERVER_ERRORS.contains(&line),
        })
    }
}

fn parse_address(text: &str, sender: &Address) -> Option<Address> {
    let (host, port) = text.rsplit_once(':')?;
    let host = match (host, sender) {
        ("" | "?", Address::Tcp { host, .. }) => host.as_str(),
        (host, _) => host,
    };
    Some(Address::Tcp { host: host.to_owned(), port: port.parse().ok()? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_routing_errors_are_redirects() {
        let sender = Address::Tcp { host: "here".into(), port: 1 };
        let at = |host: &str, port| Address::Tcp { host: host.into(), port };
        let read = |line: &str| Redirect::parse(line.as_bytes(), &sender);
        let slot = Slot::from_number(3999).expect("a slot");
        assert_eq!(read("-MOVED 3999 10.0.0.1:7001\r\n"), Some(Redirect::Moved(slot, at("10.0.0.1", 7001))));
        assert_eq!(read("-MOVED 3999 :7001\r\n"), Some(Redirect::Moved(slot, at("here", 7001))));
        assert_eq!(read("-ASK 3999 ::1:7001\r\n"), Some(Redirect::Ask(at("::1", 7001))));
        assert_eq!(read("-TRYAGAIN Multiple keys request during rehashing of slot\r\n"), Some(Redirect::TryAgain));
        assert_eq!(read("-CLUSTERDOWN Hash slot not served\r\n"), Some(Redirect::ClusterDown));
        let from_script = |line: &str| Redirect::parse_script_error(line.as_bytes(), &sender, Some(slot));
        assert_eq!(from_script("-MOVED 3999 10.0.0.1:7001\r\n"), Some(Redirect::Moved(slot, at("10.0.0.1", 7001))));
        assert_eq!(from_script("-CLUSTERDOWN Hash slot not served\r\n"), Some(Redirect::ClusterDown));
        for own in
            ["-MOVED 1 a:1\r\n", "-MOVED 3999 :1\r\n", "-TRYAGAIN later\r\n", "-READONLY mine\r\n", "-ASK 1 :1\r\n"]
        {
            assert_eq!(from_script(own), None, "{own}");
        }
        for own in
            ["-ERR MOVED 1 a:1\r\n", "-MOVED\r\n", "-MOVED 99999 a:1\r\n", "+MOVED 1 a:1\r\n", "-CROSSSLOT x\r\n"]
        {
            assert_eq!(read(own), None, "{own}");
        }
    }
}
