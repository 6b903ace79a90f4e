//! `CLIENT MAINT_NOTIFICATIONS`, which newer clients send automatically to be warned before their server shuts down. Lockgate rejects it as
//! an unknown subcommand, because an upstream that accepted it would redirect clients past Lockgate. It still records the request and
//! pushes `MOVING` when it shuts down itself. Clients handle that push whatever the reply was.

use std::time::Instant;

use crate::clients::ClientInfo;
use crate::drain::{NEW_CONNECTION_GRACE, ReconnectNotification};
use crate::wire::start_push_frame;
use crate::worker::Worker;
use lockgate_core::domain::Resp;
use lockgate_resp::protocol::frame;

#[derive(Clone, Copy)]
pub struct MaintNotifications {
    wants_new_address: bool,
    /// When the `MOVING` push was sent.
    pub(super) notified_at: Option<Instant>,
}

impl MaintNotifications {
    /// Parses the arguments after `MAINT_NOTIFICATIONS`. Returns `None` unless they enable notifications.
    pub fn parse(argv: &[&[u8]]) -> Option<MaintNotifications> {
        let (first, options) = argv.split_first()?;
        let kind = options.chunks(2).find(|pair| pair[0].eq_ignore_ascii_case(b"moving-endpoint-type"));
        let wants_none = kind.is_some_and(|pair| pair.get(1).is_some_and(|kind| kind.eq_ignore_ascii_case(b"none")));
        let is_on = first.eq_ignore_ascii_case(b"on");
        is_on.then_some(MaintNotifications { wants_new_address: !wants_none, notified_at: None })
    }

    /// Returns the shutdown warning that is due now. A very new connection does not get it yet, because its client library may not be ready
    /// to handle pushes. A client with renewed locks that needs no address is always warned, so that it can look for another node while
    /// this one still answers.
    pub fn due(&self, worker: &Worker, info: &ClientInfo, has_renewed_locks: bool) -> Option<ReconnectNotification> {
        if self.notified_at.is_some() || info.connected_at.elapsed() < NEW_CONNECTION_GRACE {
            return None;
        }
        let redirect = worker.shared.shutdown_redirect.get()?.notification_for(&info.origin, self.wants_new_address);
        let warning = (has_renewed_locks && !self.wants_new_address).then_some(ReconnectNotification::WITHOUT_ADDRESS);
        redirect.or(warning)
    }

    /// Returns the `MOVING` push for the warning that is due, at most once.
    pub fn take_moving_push(&mut self, worker: &Worker, info: &ClientInfo, has_renewed_locks: bool) -> Option<Vec<u8>> {
        let ReconnectNotification { ttl_s, address } = self.due(worker, info, has_renewed_locks)?;
        let mut push = start_push_frame("MOVING", 3);
        // A unique sequence number: clients treat pushes with the same number as duplicates.
        frame::write_integer(i64::try_from(worker.lock_service().unix_ms()).unwrap_or_default(), &mut push);
        frame::write_integer(ttl_s, &mut push);
        match address {
            Some(address) => frame::bulk(address, &mut push),
            None => frame::write_null(Resp::V3, &mut push),
        }
        self.notified_at = Some(Instant::now());
        Some(push)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notifications_are_enabled_only_by_on() {
        let read = |line: &str| MaintNotifications::parse(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
        assert!(
            read("ON moving-endpoint-type internal-ip").is_some_and(|notifications| notifications.wants_new_address)
        );
        assert!(read("on moving-endpoint-type none").is_some_and(|notifications| !notifications.wants_new_address));
        assert!(read("ON").is_some() && read("ON moving-endpoint-type").is_some());
        assert!(read("OFF").is_none() && read("").is_none() && MaintNotifications::parse(&[]).is_none());
    }
}
