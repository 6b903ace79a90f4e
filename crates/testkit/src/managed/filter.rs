//! Refuses what a profile refuses. It replaces such a request by an unknown command and rewrites the server's error, so replies stay in
//! order and a transaction is aborted as usual.

use std::io;
use std::sync::Mutex;

use super::profiles::{Profile, RequestFilter};
use crate::relay::{Direction, Filter, Link, replace_frames};
use crate::reply::Reply;
use crate::wire::command;

/// Surrounds the error in the name of the unknown command.
const MARK: &str = "<refused>";

pub(super) struct ProfileFilter {
    rules: Mutex<RequestFilter>,
    incomplete_request: Mutex<Vec<u8>>,
    incomplete_reply: Mutex<Vec<u8>>,
}

impl ProfileFilter {
    pub fn new(profile: Profile) -> Self {
        let rules = Mutex::new(RequestFilter::new(profile));
        Self { rules, incomplete_request: Mutex::default(), incomplete_reply: Mutex::default() }
    }
}

impl Filter for ProfileFilter {
    fn forward_requests(&self, bytes: &mut [u8], link: &Link) -> io::Result<()> {
        let requests = replace_frames(&mut self.incomplete_request.lock().unwrap(), bytes, |request| {
            let Reply::Array(args) = Reply::parse(request) else { return None };
            let args = args.into_iter().filter_map(|arg| if let Reply::Bulk(bytes) = arg { Some(bytes) } else { None });
            let error = self.rules.lock().unwrap().refusal(&args.collect::<Vec<_>>())?;
            Some(command(&[format!("{MARK}{error}{MARK}")]))
        });
        link.send(Direction::ToTarget, &requests)
    }

    fn forward_replies(&self, bytes: &mut [u8], link: &Link) -> io::Result<()> {
        let replies = replace_frames(&mut self.incomplete_reply.lock().unwrap(), bytes, |reply| {
            let error = str::from_utf8(reply.strip_prefix(b"-")?).ok()?.split(MARK).nth(1)?;
            Some(format!("-{error}\r\n").into_bytes())
        });
        link.send(Direction::FromTarget, &replies)
    }
}
