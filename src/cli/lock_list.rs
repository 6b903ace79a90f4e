//! Pages through `LOCK.LIST`.

use std::collections::BTreeSet;
use std::io;
use std::time::{Duration, Instant};

use redis::Value;

use super::client::{BlockingClient, ValueExt, error_text, unexpected_reply};
use lockgate_core::text::escape;

/// The cursor with which a scan starts and ends.
pub(super) const FIRST_CURSOR: &[u8] = b"0";
/// How often a node is asked before it counts as silent.
const ATTEMPTS_MAX: usize = 4;

/// Calls `visit` with each lock of one page, and returns the next cursor unless the scan is complete. The outer error is an I/O error;
/// the inner one is the node's error reply.
pub(super) fn read_lock_page(
    client: &mut BlockingClient,
    cursor: &[u8],
    options: &[&[u8]],
    visit: impl FnMut(&Value),
) -> io::Result<Result<Option<Vec<u8>>, String>> {
    read_lock_page_with_gaps(client, cursor, options, visit, &mut BTreeSet::new())
}

/// Also adds the reasons why there can be other locks to `gaps`. Only a list with `NOSCAN` has any.
pub(super) fn read_lock_page_with_gaps(
    client: &mut BlockingClient,
    cursor: &[u8],
    options: &[&[u8]],
    visit: impl FnMut(&Value),
    gaps: &mut BTreeSet<String>,
) -> io::Result<Result<Option<Vec<u8>>, String>> {
    let reply = client.call(&[&[b"LOCK.LIST", cursor, b"COUNT", b"1000"], options].concat())?;
    if let Some(error) = error_text(&reply) {
        return Ok(Err(error));
    }
    let Some([Value::BulkString(next), Value::Array(locks), rest @ ..]) = reply.as_array() else {
        return Err(unexpected_reply(&reply));
    };
    locks.iter().for_each(visit);
    gaps.extend(rest.iter().filter_map(Value::as_array).flatten().filter_map(Value::as_bytes).map(escape));
    Ok(Ok((*next != FIRST_CURSOR).then(|| next.clone())))
}

/// Whether a list without a scan has all that the running nodes know, despite this reason why there can be other locks.
pub(super) fn is_only_a_doubt(gap: &str) -> bool {
    gap.ends_with("may be known to no node")
}

/// The node that this reason is about, if it has not answered.
pub(super) fn silent_node(gap: &str) -> Option<&str> {
    gap.strip_prefix("node ")?.strip_suffix(" did not answer")
}

/// Asks again while the answer lacks a node, because a busy one can miss a single query. Returns the last answer.
pub(super) fn repeat_while_incomplete<T, E>(
    mut ask: impl FnMut() -> Result<T, E>,
    is_complete: impl Fn(&T) -> bool,
) -> Result<T, E> {
    for _ in 1..ATTEMPTS_MAX {
        let answer = ask()?;
        if is_complete(&answer) {
            return Ok(answer);
        }
    }
    ask()
}

/// Scans for locks in a keyspace that may be mostly data. The first page has the locks that the nodes know if locks are rare, so the rest of
/// the scan is finished only if it finds more.
pub(super) struct LockScan {
    time_limit: Duration,
    /// Where the last scan ran out of time. The next one searches on from there.
    resume_at: Option<Vec<u8>>,
    has_later_locks: bool,
    /// Every page has been read at least once.
    has_covered_all: bool,
}

impl LockScan {
    /// A scan that ends after `time_limit`, unless pages behind the first have locks.
    pub(super) fn while_finding(time_limit: Duration) -> LockScan {
        LockScan { time_limit, resume_at: None, has_later_locks: false, has_covered_all: false }
    }

    /// `read_page` adds the locks of the page at a cursor to the list, and returns the next cursor. Returns whether the list is complete.
    pub(super) fn run<T, E>(
        &mut self,
        locks: &mut Vec<T>,
        locks_max: usize,
        mut read_page: impl FnMut(&[u8], &mut Vec<T>) -> Result<Option<Vec<u8>>, E>,
    ) -> Result<bool, E> {
        let deadline = Instant::now() + self.time_limit;
        let Some(second_page) = read_page(FIRST_CURSOR, locks)? else { return Ok(true) };
        let known_count = locks.len();
        let must_finish = std::mem::take(&mut self.has_later_locks);
        let mut is_resumed = self.resume_at.is_some();
        let mut cursor = self.resume_at.take().unwrap_or_else(|| second_page.clone());
        while locks.len() < locks_max {
            let next = read_page(&cursor, locks)?;
            self.has_later_locks |= locks.len() > known_count;
            if self.has_later_locks && std::mem::take(&mut is_resumed) {
                locks.truncate(known_count);
                cursor.clone_from(&second_page);
                continue;
            }
            let Some(next) = next else {
                self.has_covered_all = true;
                return Ok(true);
            };
            if Instant::now() >= deadline && !must_finish && !self.has_later_locks {
                self.resume_at = Some(next);
                return Ok(self.has_covered_all);
            }
            cursor = next;
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Scans `pages`, and returns the locks, whether they are complete, and how many pages were read.
    fn run(scan: &mut LockScan, pages: &[&str]) -> (String, bool, usize) {
        let mut locks = Vec::new();
        let mut read_count = 0;
        let is_complete = scan.run(&mut locks, 10, |cursor, locks| {
            let at = usize::from(cursor[0] - b'0');
            read_count += 1;
            locks.extend(pages[at].chars());
            Ok::<_, ()>((at + 1 < pages.len()).then(|| vec![cursor[0] + 1]))
        });
        (locks.into_iter().collect(), is_complete.unwrap(), read_count)
    }

    #[test]
    fn successive_scans_cover_a_keyspace_of_data() {
        let mut scan = LockScan::while_finding(Duration::ZERO);
        let pages = ["ab", "", "", ""];
        let results: Vec<_> = (0..4).map(|_| run(&mut scan, &pages)).collect();
        assert_eq!(results, [false, false, true, true].map(|is_complete| ("ab".to_owned(), is_complete, 2)));
    }

    #[test]
    fn a_lock_on_a_later_page_stays_in_the_list() {
        let mut scan = LockScan::while_finding(Duration::ZERO);
        let pages = ["a", "", "b", "", "c"];
        assert_eq!(run(&mut scan, &pages), ("a".to_owned(), false, 2));
        assert_eq!(run(&mut scan, &pages), ("abc".to_owned(), true, 6));
        assert_eq!(run(&mut scan, &pages), ("abc".to_owned(), true, 5));
    }
}
