//! The Java and Go drivers, started with `--sessions`, and `sessions.py` and `sessions.mjs`. A session is one client. The lines are `ID REQUEST` and `ID REPLY`, and each session
//! has one request in progress at most. Any reply can be `error TEXT`.
//!
//! | Request | Reply |
//! |---|---|
//! | `connect CLIENT MODE MASTER-NAME ADDRESS…` | `OK` |
//! | `set KEY VALUE` | `OK` |
//! | `mget KEY KEY` | the two values |
//! | `cached KEY` | the value, through rueidis' cache |
//! | `lock KEY TOKEN`, `unlock KEY TOKEN` | `true` or `false`, from Redisson's `RLock` or from `SET NX` and a script |
//! | `acquire KEY OWNER`, `release KEY OWNER` | the number or `null`, from `LOCK.ACQUIRE` and `LOCK.RELEASE` |
//! | `work PREFIX ROUND` | `true`, or `false` if a lock or a job's result did not come in time; tabs separate several errors |
//!
//! `work` does one round of the program of ioredis, BullMQ, redis-py, go-redis or Redisson. Its locks have new names, which contain
//! `:mutex:`, and its writes may be repeated, so that a round which fails does not spoil the next one.

use super::table::Setup;
use lockgate_testkit::tools;
use std::collections::HashMap;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Longer than the longest timeout of a client, which is Lettuce's minute.
const REPLY_TIMEOUT: Duration = Duration::from_secs(150);

/// One driver for each language.
pub struct Drivers([Driver; 4]);

impl Drivers {
    pub fn start() -> Self {
        let script = |file| Driver::spawn(&mut tools::client_script(file));
        Self([Driver::start("java"), Driver::start("go"), script("sessions.py"), script("sessions.mjs")])
    }

    pub fn of(&self, setup: Setup) -> &Driver {
        let [java, go, python, node] = &self.0;
        match setup.client {
            "go-redis" | "rueidis" => go,
            "redis-py" | "GLIDE" => python,
            "ioredis" | "BullMQ" | "node-redis" => node,
            _ => java,
        }
    }
}

pub struct Driver {
    child: Child,
    requests: Arc<Mutex<ChildStdin>>,
    sessions: Arc<Mutex<HashMap<String, Sender<String>>>>,
}

impl Driver {
    /// `language` is `java` or `go`.
    pub fn start(language: &str) -> Self {
        Self::spawn(Self::command(language).arg("--sessions"))
    }

    pub fn command(language: &str) -> Command {
        Command::new(tools::target_dir().join("drivers").join(language).join("lock-driver"))
    }

    /// Starts any driver whose lines begin with an ID.
    pub fn spawn(command: &mut Command) -> Self {
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().expect("scripts/build-drivers.sh has run");
        let requests = Arc::new(Mutex::new(child.stdin.take().unwrap()));
        let sessions = Arc::new(Mutex::new(HashMap::<String, Sender<String>>::new()));
        let replies = BufReader::new(child.stdout.take().unwrap());
        let receivers = Arc::clone(&sessions);
        std::thread::spawn(move || {
            for line in replies.lines().map_while(Result::ok) {
                let (id, reply) = line.split_once(' ').unwrap();
                let _ = receivers.lock().unwrap()[id].send(reply.to_owned());
            }
            receivers.lock().unwrap().clear();
        });
        Self { child, requests, sessions }
    }

    pub fn session(&self) -> Session {
        let (sender, replies) = channel();
        let mut sessions = self.sessions.lock().unwrap();
        let id = sessions.len().to_string();
        sessions.insert(id.clone(), sender);
        Session { id, requests: Arc::clone(&self.requests), replies: Mutex::new(replies) }
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

pub struct Session {
    id: String,
    requests: Arc<Mutex<ChildStdin>>,
    replies: Mutex<Receiver<String>>,
}

impl Session {
    /// Returns the reply, or the request with the client's error.
    pub fn call(&self, request: &str) -> Result<String, String> {
        let replies = self.replies.lock().unwrap();
        self.requests.lock().unwrap().write_all(format!("{} {request}\n", self.id).as_bytes()).unwrap();
        let reply = replies.recv_timeout(REPLY_TIMEOUT).unwrap_or_else(|error| panic!("{request}: {error}"));
        match reply.strip_prefix("error ") {
            Some(error) => Err(format!("{request}: {error}")),
            None => Ok(reply),
        }
    }

    /// Waits for the reply however long it takes. Returns `None` if the driver has ended.
    pub fn call_until_exit(&self, request: &str) -> Option<String> {
        let replies = self.replies.lock().unwrap();
        self.requests.lock().unwrap().write_all(format!("{} {request}\n", self.id).as_bytes()).ok()?;
        replies.recv().ok()
    }

    pub fn expect(&self, request: &str, expected: &str) -> Result<(), String> {
        let reply = self.call(request)?;
        if reply == expected { Ok(()) } else { Err(format!("{request}: {reply} instead of {expected}")) }
    }
}
