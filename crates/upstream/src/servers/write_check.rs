//! A new master with `min-replicas-to-write` refuses writes until its replicas have caught up. That counts as part of the outage, for at most
//! `links.hold`. No I/O.

use std::time::Duration;

use tokio::time::Instant;

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Stage {
    #[default]
    Settled,
    AfterOutage,
    /// The server was first reached at this time, and has not been seen to take writes since.
    Waiting(Instant),
}

#[derive(Debug, Default)]
pub struct WriteCheck {
    epoch_name: Option<String>,
    stage: Stage,
}

impl WriteCheck {
    pub fn on_outage(&mut self) {
        if self.stage == Stage::Settled && self.epoch_name.is_some() {
            self.stage = Stage::AfterOutage;
        }
    }

    /// Records a new connection to a master. Returns whether the server counts as down if it refuses writes.
    pub fn on_connect(&mut self, epoch_name: &str, was_promoted: bool, hold: Duration, now: Instant) -> bool {
        let is_new_master = self.epoch_name.as_deref().map_or(was_promoted, |known| known != epoch_name);
        self.epoch_name = Some(epoch_name.to_owned());
        self.stage = match self.stage {
            _ if is_new_master => Stage::Waiting(now),
            Stage::AfterOutage => Stage::Waiting(now),
            Stage::Waiting(since) if now < since + hold => Stage::Waiting(since),
            _ => Stage::Settled,
        };
        self.stage != Stage::Settled
    }

    pub fn on_writable(&mut self) {
        self.stage = Stage::Settled;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_master_is_waited_for_and_only_once() {
        let mut check = WriteCheck::default();
        let start = Instant::now();
        let hold = Duration::from_secs(2);
        assert!(!check.on_connect("a", false, hold, start), "a server that has been there all along");
        assert!(check.on_connect("b", false, hold, start));
        check.on_outage();
        assert!(check.on_connect("b", false, hold, start + hold / 2));
        assert!(!check.on_connect("b", false, hold, start + hold));
        check.on_outage();
        assert!(check.on_connect("b", false, hold, start + hold));
        check.on_writable();
        assert!(!check.on_connect("b", false, hold, start + hold));
    }
}
