//! The options of a client's `CLIENT TRACKING ON`, and the commands that apply them on a node. No I/O.

use crate::wire::{command_bytes, parse_number};

/// A client ID that no server assigns.
const UNKNOWN_CLIENT_ID: &[u8] = b"9223372036854775807";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TrackingMode {
    #[default]
    AllReads,
    OptIn,
    OptOut,
    Broadcast,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TrackingOptions {
    pub mode: TrackingMode,
    is_noloop: bool,
    /// The ID of the cluster connection that gets the invalidations.
    pub redirect: Option<u64>,
    /// Empty if a broadcast covers all keys.
    prefixes: Vec<Vec<u8>>,
}

impl TrackingOptions {
    /// Parses `CLIENT TRACKING ON` or `OFF`. Also returns the command on which a node decides whether the options are valid. Nodes do not
    /// know the IDs of cluster connections, so that has no `REDIRECT` if `is_connected` accepts the ID.
    pub fn parse(argv: &[&[u8]], is_connected: impl Fn(u64) -> bool) -> (TrackingOptions, Vec<u8>) {
        let mut options = TrackingOptions::default();
        let mut words = argv.iter().copied();
        let mut probe: Vec<&[u8]> = words.by_ref().take(3).collect();
        while let Some(word) = words.next() {
            probe.push(word);
            match &*word.to_ascii_lowercase() {
                b"optin" => options.mode = TrackingMode::OptIn,
                b"optout" => options.mode = TrackingMode::OptOut,
                b"bcast" => options.mode = TrackingMode::Broadcast,
                b"noloop" => options.is_noloop = true,
                b"prefix" => probe.extend(words.next().inspect(|prefix| options.prefixes.push(prefix.to_vec()))),
                b"redirect" => match words.next().map(|id| (id, parse_number::<u64>(id))) {
                    Some((_, Some(id))) if options.redirect.is_none() && is_connected(id) => {
                        options.redirect = Some(id);
                        probe.pop();
                    }
                    Some((_, Some(_))) => probe.push(UNKNOWN_CLIENT_ID),
                    other => probe.extend(other.map(|(id, _)| id)),
                },
                _ => {}
            }
        }
        (options, command_bytes(&probe))
    }

    /// A repeated `CLIENT TRACKING ON` replaces the other options, but adds to the prefixes.
    pub fn keep_prefixes_of(&mut self, earlier: &TrackingOptions) {
        if !self.prefixes.is_empty() {
            self.prefixes.extend_from_slice(&earlier.prefixes);
        }
    }

    pub fn prefix_bytes(&self) -> usize {
        self.prefixes.iter().map(Vec::len).sum()
    }

    /// The argument of `CLIENT CACHING` that this mode accepts.
    pub fn caching_argument(&self) -> Option<&'static [u8]> {
        match self.mode {
            TrackingMode::OptIn => Some(b"YES"),
            TrackingMode::OptOut => Some(b"NO"),
            TrackingMode::AllReads | TrackingMode::Broadcast => None,
        }
    }

    /// The client's own options, without `REDIRECT`.
    pub fn encode_as_given(&self) -> Vec<u8> {
        self.encode(self.mode, None)
    }

    /// The first command on a link to a node. `OPTIN` becomes `OPTOUT`, because the `ASKING` of a redirected read cancels its
    /// `CLIENT CACHING`. That read is then tracked once too often, instead of not at all.
    pub fn encode_for_link(&self, receiver_id: Option<u64>) -> Vec<u8> {
        self.encode(if self.mode == TrackingMode::OptIn { TrackingMode::OptOut } else { self.mode }, receiver_id)
    }

    fn encode(&self, mode: TrackingMode, redirect: Option<u64>) -> Vec<u8> {
        let redirect = redirect.map(|id| id.to_string());
        let mut argv: Vec<&[u8]> = vec![b"CLIENT", b"TRACKING", b"ON"];
        match mode {
            TrackingMode::AllReads => {}
            TrackingMode::OptIn => argv.push(b"OPTIN"),
            TrackingMode::OptOut => argv.push(b"OPTOUT"),
            TrackingMode::Broadcast => argv.push(b"BCAST"),
        }
        argv.extend(self.is_noloop.then_some(&b"NOLOOP"[..]));
        argv.extend(redirect.iter().flat_map(|id| [b"REDIRECT", id.as_bytes()]));
        argv.extend(self.prefixes.iter().flat_map(|prefix| [&b"PREFIX"[..], prefix]));
        command_bytes(&argv)
    }
}
