//! A connection of the `redis` crate for blocking code.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver};
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Fuse};
use redis::aio::MultiplexedConnection;
use redis::{
    AsyncConnectionConfig, Cmd, ErrorKind, Pipeline, ProtocolVersion, PushInfo, PushKind, RedisConnectionInfo,
    RedisResult, Value,
};

use super::reply::{ValueExt, fail_on_error_reply, to_io_error, to_resp};
use super::runtime::block_until;
use super::transport::ServerTarget;
use lockgate_core::domain::Resp;
use lockgate_core::text::escape;
use lockgate_resp::protocol::handshake::is_resp3_refusal;

/// The pause between two looks for a published message.
const MESSAGE_POLL_INTERVAL: Duration = Duration::from_millis(10);

impl ServerTarget {
    /// Connects within `timeout`, switches to RESP3 if the server has it, authenticates, and selects the database that the URL names.
    pub fn connect(&self, timeout: Duration) -> io::Result<BlockingClient> {
        let lacks_resp3 = |error: &redis::RedisError| {
            error.kind() == ErrorKind::RESP3NotSupported
                || is_resp3_refusal(format!("-{}", to_io_error(error)).as_bytes())
        };
        let mut opened = self.open(&self.login().set_protocol(ProtocolVersion::RESP3), timeout)?;
        if opened.as_ref().is_err_and(lacks_resp3) {
            opened = self.open(&self.login(), timeout)?;
        }
        let mut client = opened.map_err(|error| self.add_login_hint(to_io_error(&error)))?;
        // Without a password nothing has been sent yet, which would show that the server needs one.
        if client.resp == Resp::V2 && self.endpoint.password.is_none() {
            fail_on_error_reply(&client.call(&[b"PING"])?).map_err(|error| self.add_login_hint(error))?;
        }
        if let Some(db) = self.endpoint.named_db {
            fail_on_error_reply(&client.call(&[b"SELECT", db.to_string().as_bytes()])?)?;
        }
        Ok(client)
    }

    /// Connects within `timeout` and sends nothing, so the connection is in RESP2 and unauthenticated.
    pub fn connect_without_handshake(&self, timeout: Duration) -> io::Result<BlockingClient> {
        self.open(&RedisConnectionInfo::default().set_skip_set_lib_name(), timeout)?
            .map_err(|error| to_io_error(&error))
    }

    /// Adds to a refused login what looks wrong in the URL.
    pub fn add_login_hint(&self, error: io::Error) -> io::Error {
        let text = error.to_string();
        let hint = self.endpoint.auth_failure_hint(text.as_bytes()).map(|hint| format!(" Note: {hint}"));
        io::Error::new(error.kind(), escape(&text) + &hint.unwrap_or_default())
    }

    /// The outer error is that of the socket, and the inner one that of the handshake.
    fn open(&self, login: &RedisConnectionInfo, timeout: Duration) -> io::Result<RedisResult<BlockingClient>> {
        let stream = block_until(Instant::now() + timeout, self.open_stream())?;
        let has_asked = stream.has_asked.clone();
        let (sender, pushes) = mpsc::channel();
        let config = AsyncConnectionConfig::new().set_response_timeout(None);
        let (config, resp) = match login.protocol().supports_resp3() {
            true => (config.set_push_sender(sender), Resp::V3),
            false => (config, Resp::V2),
        };
        let opened = block_until(
            Instant::now() + timeout,
            MultiplexedConnection::new_with_config(login, stream, config).map(Ok),
        )?;
        Ok(opened.map(|(connection, driver)| BlockingClient {
            connection,
            driver: driver.boxed().fuse(),
            pushes,
            has_asked,
            resp,
            timeout,
        }))
    }
}

/// A blocking connection. It uses RESP3 after the handshake.
pub struct BlockingClient {
    connection: MultiplexedConnection,
    /// Does the connection's I/O, on the calling thread and only during a call.
    driver: Fuse<BoxFuture<'static, ()>>,
    pushes: Receiver<PushInfo>,
    has_asked: Arc<AtomicBool>,
    resp: Resp,
    timeout: Duration,
}

impl BlockingClient {
    /// Sends one command and returns its reply. The reply timeout equals the connect timeout.
    pub fn call(&mut self, args: &[&[u8]]) -> io::Result<Value> {
        self.call_until(args, Instant::now() + self.timeout)
    }

    /// Like [`BlockingClient::call`], but waits until `deadline`.
    pub fn call_until(&mut self, args: &[&[u8]], deadline: Instant) -> io::Result<Value> {
        // Not a pipeline of one command, which would hide the cause if the connection fails.
        let mut connection = self.connection.clone();
        let command = Cmd::new().arg(args).take();
        self.drive(connection.send_packed_command(&command), deadline)
    }

    /// Sends the commands in one write, and returns their replies.
    pub fn pipeline<'a>(&mut self, commands: &[impl AsRef<[&'a [u8]]>], deadline: Instant) -> io::Result<Vec<Value>> {
        if commands.is_empty() {
            return Ok(Vec::new());
        }
        let mut pipeline = Pipeline::with_capacity(commands.len());
        for args in commands {
            pipeline.add_command(Cmd::new().arg(args.as_ref()).take());
        }
        let mut connection = self.connection.clone();
        self.drive(connection.send_packed_commands(&pipeline, 0, commands.len()), deadline)
    }

    /// Returns the next message of a subscription. One that is not sent as a push arrives in place of a reply to `PING`.
    pub fn next_message(&mut self, deadline: Instant) -> io::Result<Value> {
        while Instant::now() < deadline {
            let reply = self.call_until(&[b"PING"], deadline)?;
            if let Some(PushInfo { kind, data }) = self.pushes.try_iter().find(|push| push.kind == PushKind::Message) {
                return Ok(Value::Push { kind, data });
            }
            if reply.as_array().is_some_and(|parts| parts.len() == 3) {
                return Ok(reply);
            }
            std::thread::sleep(MESSAGE_POLL_INTERVAL);
        }
        Err(io::ErrorKind::TimedOut.into())
    }

    fn drive<T>(&mut self, request: impl Future<Output = RedisResult<T>>, deadline: Instant) -> io::Result<T> {
        self.has_asked.store(false, Ordering::Relaxed);
        block_until(deadline, async {
            let mut request = std::pin::pin!(request);
            let reply = tokio::select! {
                biased;
                reply = &mut request => reply,
                () = &mut self.driver => request.await,
            };
            reply.map_err(|error| to_io_error(&error))
        })
    }

    /// Only for the node's own parsers, such as the lock store's, which take RESP.
    pub fn to_resp(&self, reply: &Value) -> Vec<u8> {
        to_resp(reply, self.resp)
    }
}
