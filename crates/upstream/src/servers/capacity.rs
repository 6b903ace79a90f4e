//! Keeps the links of clients from using up a server's `maxclients` or this process' open files. A reserve of both stays free for locks,
//! logins and other nodes.
//!
//! Other nodes and direct clients use the same server, so no count of our own would do. Each handshake reads the server's.
//!
//! Valkey 9.2 can keep `maxclients-reserved` connections for clients from its `priority-subnets`. A node outside those has a lower limit.

use std::convert::Infallible;
use std::os::fd::{AsFd, AsRawFd};

use nix::errno::Errno;
use nix::sys::resource::{Resource, getrlimit};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::wire::{info_field, parse_number};

/// The reserve is a tenth of a limit, within these bounds.
const RESERVE_MIN: u64 = 16;
const RESERVE_MAX: u64 = 256;
/// A node opens links for at most this fraction of the free connections at once. A burst could otherwise fill the server for a moment, and
/// each of its handshakes would then find no room.
const CONCURRENT_SHARE_DIVISOR: u64 = 4;

/// How much of a limit is in use, including the link in question.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Usage {
    used: u64,
    max: u64,
}

/// A server's connections, as one handshake has read them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServerConnections {
    pub all: Usage,
    /// How many are from the `priority-subnets`; `None` if the server has no such setting.
    pub priority_count: Option<u64>,
    /// How many of `maxclients` this node cannot get; `None` if the link's user may not ask.
    pub reserved_for_others: Option<u64>,
}

impl ServerConnections {
    /// Reads the reply to `INFO clients`. The connections between the servers of a cluster count towards `maxclients` too.
    pub fn from_info(info: &[u8]) -> Option<ServerConnections> {
        let number = |name| info_field(info, name).and_then(parse_number::<u64>);
        let used = number("connected_clients")? + number("cluster_connections").unwrap_or(0);
        let all = Usage { used, max: number("maxclients").filter(|max| *max > 0)? };
        let priority_count = number("connected_priority_clients");
        Some(ServerConnections { all, priority_count, reserved_for_others: priority_count.is_none().then_some(0) })
    }

    /// The limit that leaves this node the least room.
    fn tightest_usage(self, reserved_for_others: u64) -> Usage {
        let without_priority = Usage {
            used: self.all.used.saturating_sub(self.priority_count.unwrap_or(0)),
            max: self.all.max.saturating_sub(reserved_for_others),
        };
        if without_priority.room() < self.all.room() { without_priority } else { self.all }
    }
}

impl Usage {
    /// A new descriptor gets the lowest free number, so all below it are in use.
    fn of_open_files() -> Option<Usage> {
        let (max, _) = getrlimit(Resource::RLIMIT_NOFILE).ok()?;
        match std::io::stderr().as_fd().try_clone_to_owned() {
            Ok(probe) => Some(Usage { used: probe.as_raw_fd().try_into().ok()?, max }),
            Err(error) => (error.raw_os_error() == Some(Errno::EMFILE as i32)).then_some(Usage { used: max, max }),
        }
    }

    /// How many more clients can get a link; `None` if the reserve is already in use.
    fn room(self) -> Option<u64> {
        let reserve = (self.max / 10).clamp(RESERVE_MIN, RESERVE_MAX).min(self.max / 2);
        (self.max - reserve).checked_sub(self.used)
    }
}

/// The text begins like Redis' own refusal, which clients know.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LimitReached {
    #[error(
        "ERR max number of clients reached: the upstream has {} of {} connections, and the rest is reserved for locks \
         and logins; raise its maxclients", .0.used, .0.max
    )]
    Connections(Usage),
    #[error(
        "ERR max number of clients reached: Lockgate has {} of {} open files, and the rest is reserved for locks and \
         logins; raise its limit with `ulimit -n` or LimitNOFILE", .0.used, .0.max
    )]
    OpenFiles(Usage),
}

/// The least room that the known limits leave.
fn room(server: Option<Usage>, files: Option<Usage>) -> Result<u64, LimitReached> {
    let on_server = server.map_or(Ok(u64::MAX), |usage| usage.room().ok_or(LimitReached::Connections(usage)))?;
    let in_files = files.map_or(Ok(u64::MAX), |usage| usage.room().ok_or(LimitReached::OpenFiles(usage)))?;
    Ok(on_server.min(in_files))
}

/// What this process knows of one server's free connections. Shared by all threads.
#[derive(Default)]
pub struct Capacity {
    state: Mutex<State>,
    /// Links wait here in order of arrival, and only the first one waits for `opening_ended`.
    turn: tokio::sync::Mutex<()>,
    opening_ended: Notify,
}

#[derive(Default)]
struct State {
    latest_usage: Option<Usage>,
    /// As read by the latest handshake that could.
    reserved_for_others: u64,
    /// The room that the latest handshake has found.
    latest_room: u64,
    report_count: u64,
    opening_count: u64,
}

impl Capacity {
    /// Records what a new link's handshake has read. Returns the limit whose reserve that link uses, if any.
    pub fn record_new_link(&self, connections: Option<ServerConnections>) -> Option<LimitReached> {
        let files = Usage::of_open_files();
        let mut state = self.state.lock();
        if let Some(reserved) = connections.and_then(|connections| connections.reserved_for_others) {
            state.reserved_for_others = reserved;
        }
        let server = connections.map(|connections| connections.tightest_usage(state.reserved_for_others));
        let room = room(server, files);
        state.latest_room = room.unwrap_or(0);
        if server.is_some() {
            state.latest_usage = server;
            state.report_count += 1;
        }
        room.err()
    }

    /// How many more clients could get a link when the latest one was opened.
    pub fn free_connections(&self) -> u64 {
        self.state.lock().latest_room
    }

    /// Waits until a link may be opened for a client. Fails if a limit is found to be reached meanwhile.
    pub async fn begin_opening(&self) -> Result<Opening<'_>, LimitReached> {
        let earlier_reports = self.state.lock().report_count;
        self.wait_for_turn(|limit, state| match limit {
            // Clients may have left since that report. One link at a time finds out.
            LimitReached::Connections(_) if state.report_count == earlier_reports => Ok(()),
            limit => Err(limit),
        })
        .await
    }

    /// Waits until a link may be opened for one short step. It may use the reserve.
    pub async fn begin_brief_opening(&self) -> Opening<'_> {
        let Ok(opening) = self.wait_for_turn(|_, _| Ok::<(), Infallible>(())).await;
        opening
    }

    async fn wait_for_turn<E>(
        &self,
        at_limit: impl Fn(LimitReached, &State) -> Result<(), E>,
    ) -> Result<Opening<'_>, E> {
        let _turn = self.turn.lock().await;
        loop {
            let ended = self.opening_ended.notified();
            let files = Usage::of_open_files();
            {
                let mut state = self.state.lock();
                let room = room(state.latest_usage, files).or_else(|limit| at_limit(limit, &state).map(|()| 0))?;
                if state.opening_count <= room / CONCURRENT_SHARE_DIVISOR {
                    state.opening_count += 1;
                    return Ok(Opening(self));
                }
            }
            ended.await;
        }
    }
}

/// Counts a link that is being opened, until it is dropped.
pub struct Opening<'a>(&'a Capacity);

impl Drop for Opening<'_> {
    fn drop(&mut self) {
        self.0.state.lock().opening_count -= 1;
        self.0.opening_ended.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    fn plain(all: Usage) -> ServerConnections {
        ServerConnections { all, priority_count: None, reserved_for_others: Some(0) }
    }

    #[test]
    fn connections_for_priority_subnets_lower_the_limit_of_the_other_clients() {
        let capacity = Capacity::default();
        for (used, priority_count, reserved_for_others, reached) in [
            (64, 0, Some(20), None),
            (65, 0, Some(20), Some(Usage { used: 65, max: 80 })),
            (65, 0, None, Some(Usage { used: 65, max: 80 })),
            (74, 10, Some(20), None),
            (85, 50, Some(20), Some(Usage { used: 85, max: 100 })),
            (1, 0, Some(200), Some(Usage { used: 1, max: 0 })),
            (84, 0, Some(0), None),
        ] {
            let all = Usage { used, max: 100 };
            let connections = ServerConnections { all, priority_count: Some(priority_count), reserved_for_others };
            let expected = reached.map(LimitReached::Connections);
            assert_eq!(capacity.record_new_link(Some(connections)), expected, "{connections:?}");
        }
    }

    #[test]
    fn the_reserve_is_a_tenth_within_bounds() {
        for (max, for_clients) in [(10, 5), (100, 84), (1000, 900), (10_000, 9744)] {
            assert_eq!(Usage { used: for_clients, max }.room(), Some(0), "{max}");
            assert_eq!(Usage { used: for_clients + 1, max }.room(), None, "{max}");
        }
    }

    #[test]
    fn a_server_that_does_not_name_its_limit_has_none() {
        let info = b"connected_clients:7\r\ncluster_connections:4\r\nmaxclients:100\r\n";
        assert_eq!(ServerConnections::from_info(info), Some(plain(Usage { used: 11, max: 100 })));
        assert_eq!(ServerConnections::from_info(b"connected_clients:7\r\n"), None);
        assert_eq!(ServerConnections::from_info(b"-NOPERM no permissions\r\n"), None);
    }

    #[test]
    fn one_link_finds_out_for_all_who_wait_whether_the_server_is_still_full() {
        let capacity = Capacity::default();
        let full = Usage { used: 90, max: 100 };
        assert_eq!(capacity.record_new_link(Some(plain(full))), Some(LimitReached::Connections(full)));
        for (found, is_admitted) in [(full, false), (Usage { used: 1, max: 100 }, true)] {
            let first = capacity.begin_opening().now_or_never().unwrap().unwrap();
            let mut second = Box::pin(capacity.begin_opening());
            assert!((&mut second).now_or_never().is_none());
            capacity.record_new_link(Some(plain(found)));
            drop(first);
            assert_eq!(second.now_or_never().unwrap().is_ok(), is_admitted);
        }
    }
}
