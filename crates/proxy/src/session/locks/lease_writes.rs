//! A lock library ends or extends its lock with an ordinary command or script. Such a command is forwarded unchanged, but only after the
//! master has recovered, and the lease registry learns its effect.

use std::task::{Context, Poll, ready};

use futures_util::future::LocalBoxFuture;

use crate::worker::Worker;
use lockgate_core::domain::{Db, LockKey};
use lockgate_engine::{ForwardedWrite, LeaseKeeping, LockKeyRules};
use lockgate_resp::protocol::args::args;
use lockgate_upstream::call::caller::LinkCaller;

/// The keys of one command that are observed. Changes of further keys are noticed through tracking.
const OBSERVED_KEYS_MAX: usize = 64;

/// How a command can change a string and its expiry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum KeyWrite {
    /// Every argument is a key that is deleted.
    Delete,
    /// The first argument is a key that is deleted or gets another expiry.
    Expire,
    /// The first argument is a key that gets another value.
    Overwrite,
    Script,
    FlushDb,
    FlushAll,
}

impl KeyWrite {
    #[inline]
    fn of_command(name: &[u8]) -> Option<KeyWrite> {
        use KeyWrite::*;
        let candidates: &[(&str, KeyWrite)] = match (name.len(), name.first()? | 0x20) {
            (3, b'd') => &[("del", Delete)],
            (3, b's') => &[("set", Overwrite)],
            (4, b'e') => &[("eval", Script)],
            (5, b'd' | b'f' | b'g' | b's') => {
                &[("fcall", Script), ("getex", Expire), ("setex", Overwrite), ("delex", Expire)]
            }
            (6, b'e' | b'g' | b'p' | b'u') => &[
                ("expire", Expire),
                ("unlink", Delete),
                ("getdel", Expire),
                ("psetex", Overwrite),
                ("getset", Overwrite),
            ],
            (7, b'd' | b'e' | b'f' | b'p') => &[
                ("evalsha", Script),
                ("pexpire", Expire),
                ("persist", Expire),
                ("delifeq", Expire),
                ("flushdb", FlushDb),
            ],
            (8, b'e' | b'f') => &[("expireat", Expire), ("flushall", FlushAll)],
            (9, b'p') => &[("pexpireat", Expire)],
            _ => return None,
        };
        candidates.iter().find(|(known, _)| name.eq_ignore_ascii_case(known.as_bytes())).map(|(_, write)| *write)
    }

    /// The keys of the complete `command` that match a lock rule.
    fn lock_keys<'a>(self, command: &'a [u8], rules: &'a LockKeyRules) -> impl Iterator<Item = &'a [u8]> {
        let mut args = args(command).skip(1);
        let count = match self {
            KeyWrite::Delete => usize::MAX,
            KeyWrite::Expire | KeyWrite::Overwrite => 1,
            KeyWrite::Script => args.nth(1).and_then(|count| str::from_utf8(count).ok()?.parse().ok()).unwrap_or(0),
            KeyWrite::FlushDb | KeyWrite::FlushAll => 0,
        };
        args.take(count).filter(|key| rules.is_intercepted(key)).take(OBSERVED_KEYS_MAX)
    }
}

/// One command that may change leases.
pub struct LeaseWrite<'a> {
    pub leases: LeaseKeeping<'a>,
    rules: &'a LockKeyRules,
    kind: KeyWrite,
    command: &'a [u8],
    db: Db,
}

impl<'a> LeaseWrite<'a> {
    /// `None` unless the command `name` can change a lock key while leases are kept.
    #[inline]
    pub fn of_command(
        worker: &'a Worker,
        rules: Option<&'a LockKeyRules>,
        name: &[u8],
        command: &'a [u8],
        db: Db,
    ) -> Option<Self> {
        let kind = KeyWrite::of_command(name)?;
        let write = LeaseWrite { leases: worker.lock_service().lease_keeping()?, rules: rules?, kind, command, db };
        (write.is_flush() || !write.rules.is_empty()).then_some(write)
    }

    /// The keys on which this node has a lease (`true`), or a peer may have one. `is_being_acquired` tells the keys for which the session has
    /// a lock call in flight.
    pub fn leased_keys(&self, is_being_acquired: impl Fn(&LockKey) -> bool) -> Vec<(LockKey, bool)> {
        let may_concern_peers = self.kind != KeyWrite::Overwrite && self.leases.has_peers();
        let keys = self.kind.lock_keys(self.command, self.rules).map(|name| LockKey::new(self.db, name));
        keys.map(|key| (self.leases.has_lease(&key) || is_being_acquired(&key), key))
            .filter(|(is_own, _)| *is_own || may_concern_peers)
            .map(|(is_own, key)| (key, is_own))
            .collect()
    }

    pub fn is_flush(&self) -> bool {
        matches!(self.kind, KeyWrite::FlushDb | KeyWrite::FlushAll)
    }

    /// Reports a command that is sent where its effect cannot be read.
    pub fn report_unobserved(&self) {
        match self.kind {
            KeyWrite::FlushDb => self.leases.on_flush_sent(Some(self.db)),
            KeyWrite::FlushAll => self.leases.on_flush_sent(None),
            _ => self
                .kind
                .lock_keys(self.command, self.rules)
                .for_each(|name| self.leases.request_check(&LockKey::new(self.db, name))),
        }
    }
}

/// Holds a session's next command back until the masters of its keys have recovered.
#[derive(Default)]
pub struct RecoveryWait(Option<LocalBoxFuture<'static, ()>>);

impl RecoveryWait {
    /// Returns the writes to observe. A key whose master cannot be reached is left out, and its command fares like any other.
    pub fn poll(
        &mut self,
        cx: &mut Context<'_>,
        write: &LeaseWrite<'_>,
        keys: Vec<(LockKey, bool)>,
        service: &LinkCaller,
    ) -> Poll<Vec<ForwardedWrite>> {
        let leases = write.leases;
        let epochs = || keys.iter().map(|(key, _)| leases.open_epoch(service, key)).collect::<Vec<_>>();
        let mut open = epochs();
        if open.iter().any(Option::is_none) {
            let waiting = self.0.get_or_insert_with(|| {
                let waits: Vec<_> =
                    keys.iter().map(|(key, _)| leases.wait_for_recovery(service.clone(), key.clone())).collect();
                Box::pin(async move { drop(futures_util::future::join_all(waits).await) })
            });
            ready!(waiting.as_mut().poll(cx));
            open = epochs();
        }
        self.0 = None;
        let is_overwrite = write.kind == KeyWrite::Overwrite;
        let observed = |((key, has_lease), epoch): ((LockKey, bool), Option<_>)| {
            Some(ForwardedWrite { key, is_overwrite, has_lease, epoch: epoch? })
        };
        Poll::Ready(keys.into_iter().zip(open).filter_map(observed).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_are_recognized_in_any_case_and_reads_are_not() {
        let writes = "del set eval fcall getex setex delex expire unlink getdel psetex getset evalsha pexpire persist delifeq flushdb \
            expireat flushall pexpireat";
        for name in writes.split(' ') {
            assert!(KeyWrite::of_command(name.as_bytes()).is_some(), "{name}");
            assert_eq!(KeyWrite::of_command(name.as_bytes()), KeyWrite::of_command(name.to_uppercase().as_bytes()));
        }
        for name in ["get", "pttl", "exists", "eval_ro", "evalsha_ro", ""] {
            assert_eq!(KeyWrite::of_command(name.as_bytes()), None, "{name}");
        }
    }
}
