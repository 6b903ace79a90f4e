//! `CLIENT MAINT_NOTIFICATIONS`, which newer clients send automatically to be warned before their server shuts down. Lockgate rejects it as
//! an unknown subcommand, because an upstream that accepted it would redirect clients past Lockgate. It still records the request and
//! pushes `MOVING` when it shuts down itself. Clients handle that push whatever the reply was.

use std::time::Instant;

use super::Session;
use crate::drain::{ClientEndpoints, MovingNotice, NEW_CONNECTION_GRACE};
use lockgate_core::domain::Resp;
use lockgate_resp::protocol::frame;
use lockgate_upstream::link::Sink;

/// A client's request for maintenance notifications.
#[derive(Debug, Clone, Copy)]
pub(super) struct MaintNotifications {
    wants_address: bool,
    /// When the `MOVING` push was sent.
    notified_at: Option<Instant>,
}

impl MaintNotifications {
    /// Parses the arguments after `MAINT_NOTIFICATIONS`. Returns `None` unless they enable notifications.
    pub(super) fn parse(argv: &[&[u8]]) -> Option<MaintNotifications> {
        let (first, options) = argv.split_first()?;
        let kind = options.chunks(2).find(|pair| pair[0].eq_ignore_ascii_case(b"moving-endpoint-type"));
        let wants_none = kind.is_some_and(|pair| pair.get(1).is_some_and(|kind| kind.eq_ignore_ascii_case(b"none")));
        first
            .eq_ignore_ascii_case(b"on")
            .then_some(MaintNotifications { wants_address: !wants_none, notified_at: None })
    }
}

impl Session {
    /// Whether an idle client has had enough time to move during shutdown, so that its connection can be closed.
    pub(super) fn may_close_for_drain(&self) -> bool {
        let notified_at = self.maint_notifications.and_then(|notifications| notifications.notified_at);
        self.worker.drain().is_none_or(|drain| drain.may_close(self.client_info().connected_at.elapsed(), notified_at))
    }

    /// Sends the `MOVING` push once, at a frame boundary. A very new connection is skipped, because its client library may not yet have
    /// handed it to the component that handles the push.
    pub(super) fn push_moving(&mut self) {
        let Some(notifications) = self.maint_notifications.filter(|notifications| notifications.notified_at.is_none())
        else {
            return;
        };
        let is_fresh = self.client_info().connected_at.elapsed() < NEW_CONNECTION_GRACE;
        if is_fresh || self.resp() != Resp::V3 || !self.is_between_frames() {
            return;
        }
        let client = ClientEndpoints {
            peer: &self.client_info().peer,
            local: &self.client_info().local,
            wants_address: notifications.wants_address,
        };
        let Some(MovingNotice { ttl_s, address: to }) =
            self.worker.drain().and_then(|drain| drain.moving_notice(client))
        else {
            return;
        };
        let mut push = Vec::new();
        frame::push(Resp::V3, 4, &mut push);
        frame::bulk(b"MOVING", &mut push);
        // A unique sequence number: clients treat pushes with the same number as duplicates.
        frame::integer(i64::try_from(self.worker.lock_service().unix_ms()).unwrap_or_default(), &mut push);
        frame::integer(ttl_s, &mut push);
        match to {
            Some(to) => frame::bulk(to.as_bytes(), &mut push),
            None => frame::null(Resp::V3, &mut push),
        }
        self.io.push(&push);
        self.io.flush();
        self.maint_notifications = Some(MaintNotifications { notified_at: Some(Instant::now()), ..notifications });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notifications_are_enabled_only_by_on() {
        let read = |line: &str| MaintNotifications::parse(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
        assert!(read("ON moving-endpoint-type internal-ip").is_some_and(|notifications| notifications.wants_address));
        assert!(read("on moving-endpoint-type none").is_some_and(|notifications| !notifications.wants_address));
        assert!(read("ON").is_some() && read("ON moving-endpoint-type").is_some());
        assert!(read("OFF").is_none() && read("").is_none() && MaintNotifications::parse(&[]).is_none());
    }
}
