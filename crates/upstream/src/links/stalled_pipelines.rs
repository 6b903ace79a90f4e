//! Works around a bug of Valkey 9. If `CLIENT PAUSE` blocks a pipeline that spans several of its reads, it runs only the first part when
//! the pause ends. The rest stays in its buffer until more input arrives, which never happens on a link that new requests avoid as stuck.

use std::cell::RefCell;
use std::rc::{Rc, Weak};

use crate::link::Link;
use crate::link::stuck::StuckLinkDetector;
use crate::wire::command_bytes;

/// The pooled links to one server, including those that have been retired.
#[derive(Default)]
pub(super) struct StalledPipelineCheck {
    links: RefCell<Vec<CheckedLink>>,
}

struct CheckedLink {
    link: Weak<Link>,
    detector: StuckLinkDetector,
    /// The link's number of reads when it last got further input.
    resumed_at_read_count: Option<u64>,
}

impl StalledPipelineCheck {
    pub fn add(&self, link: &Rc<Link>) {
        let mut links = self.links.borrow_mut();
        links.retain(|checked| checked.link.strong_count() > 0);
        let link = Rc::downgrade(link);
        let detector = StuckLinkDetector::default();
        links.push(CheckedLink { link, detector, resumed_at_read_count: None });
    }

    /// Sends further input on each link that has gone silent. Returns whether any link has pending replies.
    pub fn run(&self) -> bool {
        let mut has_pending = false;
        for checked in self.links.borrow_mut().iter_mut() {
            let Some(link) = checked.link.upgrade().filter(|link| link.may_stall_pipelines.get()) else { continue };
            let is_pending = link.pending_replies() > 0;
            let read_count = link.socket_read_count();
            has_pending |= is_pending;
            // A stall always follows a reply, that to the blocked command, so a long pause needs only one request.
            if checked.detector.record_check(is_pending, read_count)
                && checked.resumed_at_read_count.replace(read_count) != Some(read_count)
            {
                // `HELLO` changes nothing, and needs no permission.
                link.send_before_deferred(&command_bytes(&[b"HELLO"]), 1, Box::new(|_| {}));
            }
        }
        has_pending
    }
}
