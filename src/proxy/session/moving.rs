//! `CLIENT MAINT_NOTIFICATIONS`, which newer clients send automatically to be warned before their server shuts down. Lockgate rejects it as
//! an unknown subcommand, because an upstream that accepted it would redirect clients past Lockgate. It still records the request and
//! pushes `MOVING` when it shuts down itself. Clients handle that push whatever the reply was.

use std::time::Instant;

use super::Session;
use crate::domain::Resp;
use crate::protocol::frame;
use crate::proxy::drain::{FRESH, Moving, Whereabouts};
use crate::upstream::link::Sink;

/// A client's request for maintenance notifications.
#[derive(Debug, Clone, Copy)]
pub(super) struct Notices {
    wants_address: bool,
    /// When the `MOVING` push was sent.
    told: Option<Instant>,
}

impl Notices {
    /// Parses the arguments after `MAINT_NOTIFICATIONS`. Returns `None` unless they enable notifications.
    pub(super) fn read(words: &[&[u8]]) -> Option<Notices> {
        let (first, options) = words.split_first()?;
        let kind = options.chunks(2).find(|pair| pair[0].eq_ignore_ascii_case(b"moving-endpoint-type"));
        let wants_none = kind.is_some_and(|pair| pair.get(1).is_some_and(|kind| kind.eq_ignore_ascii_case(b"none")));
        first.eq_ignore_ascii_case(b"on").then_some(Notices { wants_address: !wants_none, told: None })
    }
}

impl Session {
    /// Whether an idle client has had enough time to move during shutdown, so that its connection can be closed.
    pub(super) fn may_end_now(&self) -> bool {
        let told = self.notices.and_then(|notices| notices.told);
        self.worker.drain().is_none_or(|drain| drain.may_close(self.card().since.elapsed(), told))
    }

    /// Sends the `MOVING` push once, at a frame boundary. A very new connection is skipped, because its client library may not yet have
    /// handed it to the component that handles the push.
    pub(super) fn tell_moving(&mut self) {
        let Some(notices) = self.notices.filter(|notices| notices.told.is_none()) else { return };
        let is_fresh = self.card().since.elapsed() < FRESH;
        if is_fresh || self.resp() != Resp::V3 || !self.is_between_frames() {
            return;
        }
        let client =
            Whereabouts { peer: &self.card().peer, local: &self.card().local, wants_address: notices.wants_address };
        let Some(Moving { ttl_s, to }) = self.worker.drain().and_then(|drain| drain.moving(client)) else { return };
        let mut push = Vec::new();
        frame::push(Resp::V3, 4, &mut push);
        frame::bulk(b"MOVING", &mut push);
        // A unique sequence number: clients treat pushes with the same number as duplicates.
        frame::integer(i64::try_from(self.worker.coordinator().unix_ms()).unwrap_or_default(), &mut push);
        frame::integer(ttl_s, &mut push);
        match to {
            Some(to) => frame::bulk(to.as_bytes(), &mut push),
            None => frame::null(Resp::V3, &mut push),
        }
        self.io.push(&push);
        self.io.flush();
        self.notices = Some(Notices { told: Some(Instant::now()), ..notices });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_those_are_told_who_asked() {
        let read = |line: &str| Notices::read(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
        assert!(read("ON moving-endpoint-type internal-ip").is_some_and(|notices| notices.wants_address));
        assert!(read("on moving-endpoint-type none").is_some_and(|notices| !notices.wants_address));
        assert!(read("ON").is_some() && read("ON moving-endpoint-type").is_some());
        assert!(read("OFF").is_none() && read("").is_none() && Notices::read(&[]).is_none());
    }
}
