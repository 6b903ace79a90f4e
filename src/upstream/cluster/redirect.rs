//! Parses the errors with which a cluster node redirects or postpones a command.

use super::slot::Slot;
use crate::testing::injected_bug;
use crate::upstream::url::Address;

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
    Down,
    /// `READONLY`: the node is no longer a master.
    NoMaster,
}

impl Redirect {
    /// Parses an error line, including `-` and CRLF. `None` if it is an ordinary command error.
    pub(super) fn read(line: &[u8], asked: &Address) -> Option<Redirect> {
        let text = std::str::from_utf8(line.strip_prefix(b"-")?).ok()?.trim_end();
        let mut words = text.split(' ');
        match words.next()? {
            "MOVED" => {
                let slot = Slot::numbered(words.next()?.parse().ok()?)?;
                Some(Redirect::Moved(slot, place(words.next()?, asked)?))
            }
            "ASK" => {
                words.next()?;
                Some(Redirect::Ask(place(words.next()?, asked)?))
            }
            "TRYAGAIN" => Some(Redirect::TryAgain),
            "CLUSTERDOWN" => Some(Redirect::Down),
            "READONLY" => Some(Redirect::NoMaster),
            _ => None,
        }
    }
}

impl Redirect {
    /// Like `parse`, for a script, which can return any error text. Accepts only the server's exact messages and redirects to another node.
    /// Otherwise a script could be rerun indefinitely.
    pub(super) fn read_of_script(line: &[u8], asked: &Address, slot: Option<Slot>) -> Option<Redirect> {
        const OWN_WORDS: [&[u8]; 6] = [
            b"-TRYAGAIN Multiple keys request during rehashing of slot\r\n",
            b"-CLUSTERDOWN Hash slot not served\r\n",
            b"-CLUSTERDOWN The cluster is down\r\n",
            b"-CLUSTERDOWN The cluster is down and only accepts read commands\r\n",
            b"-READONLY You can't write against a read only replica.\r\n",
            b"-READONLY You can't write against a read only slave.\r\n",
        ];
        match Redirect::read(line, asked)? {
            Redirect::Moved(to, address) if Some(to) == slot && address != *asked => Some(Redirect::Moved(to, address)),
            Redirect::Ask(address) if address != *asked => Some(Redirect::Ask(address)),
            Redirect::Moved(..) | Redirect::Ask(_) => None,
            redirect => (OWN_WORDS.contains(&line) && !(injected_bug("script-tryagain-not-retried") && redirect == Redirect::TryAgain)).then_some(redirect),
        }
    }
}

fn place(text: &str, asked: &Address) -> Option<Address> {
    let (host, port) = text.rsplit_once(':')?;
    let host = match (host, asked) {
        ("" | "?", Address::Tcp { host, .. }) => host.as_str(),
        (host, _) => host,
    };
    Some(Address::Tcp { host: host.to_owned(), port: port.parse().ok()? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_errors_about_where_a_command_belongs_are_redirects() {
        let asked = Address::Tcp { host: "here".into(), port: 1 };
        let at = |host: &str, port| Address::Tcp { host: host.into(), port };
        let read = |line: &str| Redirect::read(line.as_bytes(), &asked);
        let slot = Slot::numbered(3999).expect("a slot");
        assert_eq!(read("-MOVED 3999 10.0.0.1:7001\r\n"), Some(Redirect::Moved(slot, at("10.0.0.1", 7001))));
        assert_eq!(read("-MOVED 3999 :7001\r\n"), Some(Redirect::Moved(slot, at("here", 7001))));
        assert_eq!(read("-ASK 3999 ::1:7001\r\n"), Some(Redirect::Ask(at("::1", 7001))));
        assert_eq!(read("-TRYAGAIN Multiple keys request during rehashing of slot\r\n"), Some(Redirect::TryAgain));
        assert_eq!(read("-CLUSTERDOWN Hash slot not served\r\n"), Some(Redirect::Down));
        let of_script = |line: &str| Redirect::read_of_script(line.as_bytes(), &asked, Some(slot));
        assert_eq!(of_script("-MOVED 3999 10.0.0.1:7001\r\n"), Some(Redirect::Moved(slot, at("10.0.0.1", 7001))));
        assert_eq!(of_script("-CLUSTERDOWN Hash slot not served\r\n"), Some(Redirect::Down));
        for own in
            ["-MOVED 1 a:1\r\n", "-MOVED 3999 :1\r\n", "-TRYAGAIN later\r\n", "-READONLY mine\r\n", "-ASK 1 :1\r\n"]
        {
            assert_eq!(of_script(own), None, "{own}");
        }
        for own in
            ["-ERR MOVED 1 a:1\r\n", "-MOVED\r\n", "-MOVED 99999 a:1\r\n", "+MOVED 1 a:1\r\n", "-CROSSSLOT x\r\n"]
        {
            assert_eq!(read(own), None, "{own}");
        }
    }
}
