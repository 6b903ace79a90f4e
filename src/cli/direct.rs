//! A blocking connection to one upstream server, for subcommands that bypass Lockgate.

use std::cell::RefCell;
use std::future::ready;
use std::io;
use std::rc::Rc;
use std::time::{Duration, Instant};

use futures_util::future::LocalBoxFuture;
use redis::Value;

use super::client::{BlockingClient, ServerTarget, ValueExt, error_text};
use lockgate_core::domain::Db;
use lockgate_resp::protocol::args::args;
use lockgate_store::{ErrorKind, companion};
use lockgate_upstream::call::caller::CustomLink;
use lockgate_upstream::call::{CallError, CallResult};
use lockgate_upstream::capabilities::{Capabilities, Capability};

/// Timeout for connecting and for each reply.
pub(super) const REPLY_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone)]
pub(super) struct DirectConnection {
    client: Rc<RefCell<BlockingClient>>,
    pub db: Db,
}

/// One page of `SCAN` results: the keys, and the next cursor unless the scan is complete.
type ScanPage = (Vec<Vec<u8>>, Option<Vec<u8>>);

/// The strings of one page of `SCAN` results.
pub(super) struct StringPage {
    pub strings: Vec<ScannedStringKey>,
    /// The keys that the user may not read.
    pub denied_keys: Vec<Vec<u8>>,
    /// The next cursor, unless the scan is complete.
    pub next: Option<Vec<u8>>,
}

pub(super) struct ScannedStringKey {
    pub key: Vec<u8>,
    pub value: Vec<u8>,
    /// `None` for a key without expiry.
    pub ttl_ms: Option<u64>,
}

impl DirectConnection {
    /// Connects to a server of the upstream, in the database of its URL.
    pub(super) fn connect(server: &ServerTarget, timeout: Duration) -> io::Result<DirectConnection> {
        DirectConnection::connect_in(server, server.endpoint.db(), timeout)
    }

    /// A server starts every connection in database 0, so its user needs no permission to select that.
    pub(super) fn connect_in(server: &ServerTarget, db: Db, timeout: Duration) -> io::Result<DirectConnection> {
        let mut server = server.clone();
        server.endpoint.named_db = (db != 0).then_some(db);
        Ok(DirectConnection::new(server.connect(timeout)?, db))
    }

    pub(super) fn new(client: BlockingClient, db: Db) -> DirectConnection {
        DirectConnection { client: Rc::new(RefCell::new(client)), db }
    }

    /// Asks the server not to count this connection's reads as uses of keys, on which eviction depends. One before Redis 7.2 refuses.
    pub(super) fn keep_idle_times(&self) -> io::Result<()> {
        self.query(&["CLIENT", "NO-TOUCH", "ON"]).map(drop)
    }

    /// Pipelines the commands and returns their replies in order.
    pub(super) fn pipeline(&self, commands: &[Vec<&[u8]>]) -> io::Result<Vec<Value>> {
        self.client.borrow_mut().pipeline(commands, Instant::now() + REPLY_TIMEOUT)
    }

    /// Like [`Self::pipeline`], with commands and replies in RESP.
    pub(super) fn pipeline_raw(&self, requests: &[Vec<u8>]) -> io::Result<Vec<Vec<u8>>> {
        let replies = self.pipeline(&requests.iter().map(|request| args(request).collect()).collect::<Vec<_>>())?;
        Ok(replies.iter().map(|reply| self.client.borrow().to_resp(reply)).collect())
    }

    pub(super) fn next_message(&self) -> io::Result<Value> {
        self.client.borrow_mut().next_message(Instant::now() + REPLY_TIMEOUT)
    }

    /// Tells `capabilities` whether the server has `capability`. A script's probe names `key`, which the server must serve.
    pub(super) fn probe(&self, capabilities: &Capabilities, capability: Capability, key: &[u8]) -> io::Result<()> {
        let Some(mut command) = capability.probe_command().map(<[&[u8]]>::to_vec) else { return Ok(()) };
        if let (Capability::ScriptTime, Some(named)) = (capability, command.last_mut()) {
            *named = key;
        }
        self.query_raw(&command).map(|reply| capabilities.record_probe_reply(capability, &reply))
    }

    /// Like [`Self::query`], for a reply that one of the node's parsers reads.
    pub(super) fn query_raw<W: AsRef<[u8]>>(&self, args: &[W]) -> io::Result<Vec<u8>> {
        self.query(args).map(|reply| self.client.borrow().to_resp(&reply))
    }

    /// Sends one command and returns its reply.
    pub(super) fn query<W: AsRef<[u8]>>(&self, args: &[W]) -> io::Result<Value> {
        let args: Vec<&[u8]> = args.iter().map(AsRef::as_ref).collect();
        self.client.borrow_mut().call_until(&args, Instant::now() + REPLY_TIMEOUT)
    }

    /// Runs one `SCAN` with `options`, and skips Lockgate's internal keys. The outer error is an I/O error; the inner one is the server's
    /// error reply.
    pub(super) fn scan_keys(&self, cursor: &[u8], options: &[&str]) -> io::Result<Result<ScanPage, String>> {
        let options = options.iter().map(|option| option.as_bytes());
        let reply = self.query(&[b"SCAN", cursor].into_iter().chain(options).collect::<Vec<_>>())?;
        let Some([next, Value::Array(keys)]) = reply.as_array() else {
            return Ok(Err(error_text(&reply).unwrap_or_else(|| "unexpected reply to SCAN".to_owned())));
        };
        let keys = keys.iter().filter_map(Value::as_bytes).filter(|key| !companion::is_reserved_key(key));
        Ok(Ok((keys.map(<[u8]>::to_vec).collect(), next.as_bytes().filter(|next| *next != b"0").map(<[u8]>::to_vec))))
    }

    /// Like [`Self::scan_keys`], and reads the TTL and the first `max_bytes` of each string key found.
    pub(super) fn scan_string_keys(
        &self,
        cursor: &[u8],
        options: &[&str],
        max_bytes: usize,
    ) -> io::Result<Result<StringPage, String>> {
        let (keys, next) = match self.scan_keys(cursor, options)? {
            Ok(page) => page,
            Err(error) => return Ok(Err(error)),
        };
        let end = (max_bytes - 1).to_string();
        let reads = keys
            .iter()
            .map(Vec::as_slice)
            .flat_map(|key| [vec![b"GETRANGE", key, b"0", end.as_bytes()], vec![b"PTTL", key]]);
        let replies = self.pipeline(&reads.collect::<Vec<Vec<&[u8]>>>())?;
        let mut strings = Vec::new();
        let mut denied_keys = Vec::new();
        for (key, replies) in keys.iter().zip(replies.as_chunks::<2>().0) {
            if let Some(error) = replies.iter().find_map(error_text) {
                match ErrorKind::from_line(error.as_bytes()) {
                    ErrorKind::KeyDenied => denied_keys.push(key.clone()),
                    // The key has changed its type since the scan.
                    ErrorKind::WrongType => {}
                    _ => return Ok(Err(error)),
                }
            }
            // Skips a key that was deleted since the scan.
            if let [Value::BulkString(value), Value::Int(ttl @ -1..)] = replies {
                strings.push(ScannedStringKey {
                    key: key.clone(),
                    value: value.clone(),
                    ttl_ms: u64::try_from(*ttl).ok(),
                });
            }
        }
        Ok(Ok(StringPage { strings, denied_keys, next }))
    }
}

/// Blocks inside `call` and returns a future that is already complete.
impl CustomLink for DirectConnection {
    fn call(&self, request: Vec<u8>) -> LocalBoxFuture<'static, CallResult> {
        // The lock store reads a map as the flat array of RESP2.
        let flatten = |reply| match reply {
            Value::Map(pairs) => Value::Array(pairs.into_iter().flat_map(<[Value; 2]>::from).collect()),
            other => other,
        };
        let reply = self.query(&args(&request).collect::<Vec<_>>()).map(flatten);
        let reply = reply.map(|reply| self.client.borrow().to_resp(&reply));
        Box::pin(ready(reply.map_err(|error| CallError::Lost(error.to_string()))))
    }
}
