//! Client actions that query locks, and cancel or promote waiters.

use super::Client;
use crate::process::connection::Reply;

impl Client {
    /// Cancels or promotes an owner's call, which may be waiting on another node.
    pub(super) async fn cancel_or_promote(&mut self, key: Vec<u8>, owner: Vec<u8>) {
        let sent_us = self.world.net.unix_us();
        if self.rng.u8(..3) == 0 {
            let update_index = self.world.checker(|checker| checker.start_waiter_update(&key, &owner, None));
            let reply = self.call_with_coverage(&key, &owner, &[b"LOCK.CANCEL", &key, &owner]).await;
            if reply.is_some() {
                self.world.checker(|checker| checker.finish_waiter_update(update_index, false));
            }
            match reply {
                Some(Reply::Integer(0)) => {
                    self.world.checker(|checker| checker.check_position_reply(&key, &owner, sent_us, (None, false)));
                }
                Some(Reply::Integer(1)) => {
                    self.world.checker(|checker| checker.check_cancel_success(&key, &owner, sent_us))
                }
                _ => {}
            }
            return;
        }
        let level = self.rng.u8(..4);
        let update_index = self.world.checker(|checker| checker.start_waiter_update(&key, &owner, Some(level)));
        let text = level.to_string();
        let reply = self.call_with_coverage(&key, &owner, &[b"LOCK.PROMOTE", &key, &owner, text.as_bytes()]).await;
        if reply.is_some() {
            let was_promoted = matches!(reply, Some(Reply::Integer(position)) if position > 0);
            self.world.checker(|checker| checker.finish_waiter_update(update_index, was_promoted));
        }
        self.handle_position_reply(&key, &owner, sent_us, reply, false);
    }

    fn handle_position_reply(&mut self, key: &[u8], owner: &[u8], sent_us: u64, reply: Option<Reply>, may_hold: bool) {
        let position = match reply {
            Some(Reply::Integer(position)) => Some(position),
            Some(Reply::Nil) => None,
            _ => return,
        };
        self.world.checker(|checker| checker.check_position_reply(key, owner, sent_us, (position, may_hold)));
    }

    pub(super) async fn send_random_query(&mut self) {
        let args: &[&[u8]] = match self.rng.u8(..8) {
            0..6 => {
                let key = self.pick_key();
                let owner = self.pick_any_owner();
                return self.query_lock(key, owner).await;
            }
            6 => &[b"LOCK.GRAPH"],
            _ if self.rng.bool() => &[b"LOCK.LIST", b"0"],
            _ => &[b"LOCK.STATS"],
        };
        self.call(args).await;
    }

    /// Sends INFO, POSITION or QUEUE and checks the reply.
    pub(super) async fn query_lock(&mut self, key: Vec<u8>, owner: Vec<u8>) {
        let sent_us = self.world.net.unix_us();
        match self.rng.u8(..3) {
            0 => {
                if let Some(Reply::Array(reply)) = self.call_with_coverage(&key, &owner, &[b"LOCK.INFO", &key]).await {
                    self.world.checker(|checker| checker.check_info_reply(&key, sent_us, &reply));
                }
            }
            1 => {
                let reply = self.call_with_coverage(&key, &owner, &[b"LOCK.POSITION", &key, &owner]).await;
                self.handle_position_reply(&key, &owner, sent_us, reply, true);
            }
            _ => {
                if let Some(Reply::Array(mut reply)) =
                    self.call_with_coverage(&key, &owner, &[b"LOCK.QUEUE", &key]).await
                {
                    self.world.inject_queue_bugs(&mut reply);
                    self.world.checker(|checker| checker.check_queue_reply(&key, sent_us, &reply));
                }
            }
        }
    }
}
