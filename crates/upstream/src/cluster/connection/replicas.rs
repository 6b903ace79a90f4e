//! `WAIT` and `WAITAOF` across masters.

use std::rc::Rc;

use crate::cluster::map::SlotMap;
use crate::cluster::merge::encode_array;
use crate::cluster::nodes::ClusterNode;
use crate::cluster::slot::Slot;
use crate::cluster::written::WrittenSlots;
use crate::link::dedicated::DedicatedLink;
use crate::wire::{command_bytes, integer_reply};

use lockgate_resp::protocol::frame::{Value, decode};

/// A slot of each master that has `written` slots. That is all of them if no write is known.
pub(super) fn slots_to_wait_on(written: &WrittenSlots, map: &SlotMap) -> Vec<Slot> {
    let is_asked = |index: &usize| written.is_empty() || map.slots_of_master(*index).any(|slot| written.contains(slot));
    (0..map.masters.len()).filter(is_asked).map(|index| map.masters[index].first_slot).collect()
}

/// Runs `WAIT` or `WAITAOF` on one master. Writes a dummy key first, because `WAIT` only covers its own connection's last write.
pub(super) async fn run_wait_on_master(
    node: Rc<ClusterNode>,
    mut link: DedicatedLink,
    slot: Slot,
    command: &[u8],
) -> Option<Vec<u8>> {
    let key = format!("lockgate:wait:{{{}}}", slot.hash_tag());
    let written = link.request(&command_bytes(&[b"SET", key.as_bytes(), b"", b"PX", b"1"])).await.ok()?;
    let reply = link.request(command).await.ok()?;
    node.links.dedicated.put_back(link);
    // Without the dummy write, `WAIT` succeeds without covering other connections' writes. Report zero replicas in that case.
    Some(if written.starts_with(b"-") && reply.starts_with(b":") { b":0\r\n".to_vec() } else { reply })
}

/// Merges the masters' `WAIT` or `WAITAOF` replies into the minimum counts, or the first error. `None` if a reply is missing or malformed.
pub(super) fn merge_wait_replies(replies: Vec<Option<Vec<u8>>>) -> Option<Vec<u8>> {
    let mut counts: Vec<Vec<i64>> = Vec::new();
    for reply in &replies {
        let reply = reply.as_ref()?;
        let value = decode(reply).ok()?;
        counts.push(match (value.as_integer(), value.as_array()) {
            (Some(number), _) => vec![number],
            (_, Some(numbers)) => numbers.iter().filter_map(Value::as_integer).collect(),
            _ => return Some(reply.clone()),
        });
    }
    let minimum = counts.into_iter().reduce(|a, b| a.into_iter().zip(b).map(|(a, b)| a.min(b)).collect());
    let minimum: Vec<Vec<u8>> = minimum.unwrap_or_default().into_iter().map(integer_reply).collect();
    Some(if minimum.len() > 1 { encode_array(minimum) } else { minimum.concat() })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `None` stands for a master whose link broke.
    fn merged(replies: &[Option<&str>]) -> Option<String> {
        let replies = replies.iter().map(|reply| reply.map(|reply| reply.as_bytes().to_vec())).collect();
        merge_wait_replies(replies).map(|reply| String::from_utf8(reply).unwrap())
    }

    #[test]
    fn wait_and_waitaof_report_the_smallest_counts() {
        assert_eq!(merged(&[Some(":2\r\n"), Some(":1\r\n")]).unwrap(), ":1\r\n");
        assert_eq!(merged(&[Some("*2\r\n:0\r\n:2\r\n"), Some("*2\r\n:1\r\n:1\r\n")]).unwrap(), "*2\r\n:0\r\n:1\r\n");
    }

    #[test]
    fn an_earlier_masters_error_is_returned_even_if_a_later_link_broke() {
        assert_eq!(merged(&[Some(":1\r\n"), Some("-NOPERM no\r\n"), None]).unwrap(), "-NOPERM no\r\n");
        assert_eq!(merged(&[None, Some("-NOPERM no\r\n")]), None, "an earlier broken link closes the connection");
    }
}
