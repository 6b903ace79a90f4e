//! Runs blocks of the Rust package on request. Its argument is the client's settings as JSON.
//! `tests/clients/python/packages/driver.py` describes the requests and events.

#![allow(clippy::unwrap_used)]

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use lockgate_client::{Acquire, Error, ErrorKind, Leader, Lock, Locks};
use nix::time::{ClockId, clock_gettime};
use redis::{AsyncConnectionConfig, Client, TlsCertificates};
use serde_json::{Value, json};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// A request, and for a new block the requests that are sent to it and its cancellation.
struct Request {
    fields: Value,
    inbox: UnboundedReceiver<Request>,
    cancelled: oneshot::Receiver<()>,
}

#[derive(Clone)]
struct Driver {
    client: Client,
    locks: Locks,
    is_stopped: Arc<AtomicBool>,
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let driver = Driver::new(&serde_json::from_str(&std::env::args().nth(1).unwrap()).unwrap());
    let (sender, mut lines) = unbounded_channel();
    std::thread::spawn(move || std::io::stdin().lines().try_for_each(|line| sender.send(line.unwrap())));
    let mut inboxes = HashMap::<String, UnboundedSender<Request>>::new();
    let mut cancellations = HashMap::<String, oneshot::Sender<()>>::new();
    while let Some(line) = lines.recv().await {
        let fields: Value = serde_json::from_str(&line).unwrap();
        let (to_inbox, inbox) = unbounded_channel();
        let (cancel, cancelled) = oneshot::channel();
        let [op, id, to] = ["op", "id", "to"].map(|name| text(&fields[name]).to_owned());
        if matches!(op.as_str(), "hold" | "lead") {
            inboxes.insert(id.clone(), to_inbox);
            cancellations.insert(id.clone(), cancel);
        }
        let request = Request { fields, inbox, cancelled };
        match op.as_str() {
            _ if !to.is_empty() => drop(inboxes[&to].send(request)),
            "cancel" => drop(cancellations.remove(&id)),
            "stop" => driver.is_stopped.store(true, Ordering::Relaxed),
            _ => drop(tokio::spawn(driver.clone().serve(request))),
        }
    }
    driver.locks.close().await;
}

impl Driver {
    fn new(settings: &Value) -> Self {
        let client = connect(settings, "port");
        let mut locks = Locks::builder().node(&client).prefix(text(&settings["prefix"])).name(text(&settings["name"]));
        // A program with a Sentinel client names its nodes. One with a cluster client names one, and the package finds the others.
        if settings["mode"] == "sentinel" {
            locks = locks.node(&connect(settings, "other_port"));
        }
        Driver { client, locks: locks.build(), is_stopped: Arc::default() }
    }

    async fn serve(self, request: Request) {
        let id = text(&request.fields["id"]);
        let key = text(&request.fields["key"]);
        match text(&request.fields["op"]) {
            "hold" if request.fields["is_any"] == true => {
                self.hold(self.locks.acquire_any(texts(&request.fields["key"])), request).await
            }
            "hold" => self.hold(self.locks.acquire_all(texts(&request.fields["key"])), request).await,
            "lead" => self.lead(request).await,
            "leader" => emit_leader(id, self.locks.leader(key).await.unwrap()),
            "observe" => {
                let mut observer = self.locks.observe(key);
                let error = loop {
                    match observer.next().await {
                        Ok(leader) => emit_leader(id, leader),
                        Err(error) => break error,
                    }
                };
                emit(id, "done", describe(if error.kind() == ErrorKind::Cancelled { Ok(()) } else { Err(error) }));
            }
            "close" => {
                self.locks.close().await;
                emit("locks", "closed", describe(Ok(())));
            }
            "contend" => {
                let tasks = 0..request.fields["tasks"].as_u64().unwrap();
                let tasks = tasks.map(|_| self.clone().take_turns(texts(&request.fields["keys"])));
                tasks.collect::<JoinSet<()>>().join_all().await;
                emit("load", "done", json!({}));
            }
            op => panic!("no such request: {op}"),
        }
    }

    fn hold(&self, call: Acquire, request: Request) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        let driver = self.clone();
        let Request { fields, mut inbox, cancelled } = request;
        Box::pin(async move {
            let id = text(&fields["id"]);
            let block = async {
                let lock = with_options(call, &fields["options"]).await?;
                emit(id, "held", describe_grant(&lock));
                let report_loss = async {
                    lock.lost().await;
                    emit(id, "lost", json!({}));
                    std::future::pending().await
                };
                tokio::select! {
                    biased;
                    () = report_loss => {}
                    () = driver.serve_block(id, &lock, &mut inbox) => {}
                }
                lock.release().await
            };
            finish(id, cancelled, block).await;
        })
    }

    async fn lead(&self, Request { fields, mut inbox, cancelled }: Request) {
        let driver = self.clone();
        let id = text(&fields["id"]).to_owned();
        let call = with_options(self.locks.acquire(text(&fields["key"])), &fields["options"]);
        let terms = call.lead(text(&fields["value"]).to_owned(), async move |lock: &Lock| {
            emit(&id, "held", describe_grant(lock));
            tokio::select! {
                biased;
                _ = lock.lost() => emit(&id, "lost", json!({})),
                () = driver.serve_block(&id, lock, &mut inbox) => {}
            }
        });
        finish(text(&fields["id"]), cancelled, terms).await;
    }

    async fn serve_block(&self, id: &str, lock: &Lock, inbox: &mut UnboundedReceiver<Request>) {
        while let Some(inner) = inbox.recv().await.filter(|inner| inner.fields["op"] != "end") {
            let keys = texts(&inner.fields["key"]);
            if inner.fields["op"] == "guard" {
                let config = AsyncConnectionConfig::new().set_connection_timeout(None).set_response_timeout(None);
                let mut connection = self.client.get_multiplexed_async_connection_with_config(&config).await.unwrap();
                let command = redis::Cmd::new().arg(texts(&inner.fields["command"])).take();
                emit(id, "guarded", describe(lock.guard::<()>(&mut connection, &command).await));
            } else if inner.fields["is_awaited"] == true {
                self.hold(lock.acquire_all(keys), inner).await;
            } else if inner.fields["is_through"] == true {
                tokio::spawn(self.hold(lock.acquire_all(keys), inner));
            } else {
                tokio::spawn(self.hold(self.locks.acquire_all(keys), inner));
            }
        }
    }

    async fn take_turns(self, keys: Vec<String>) {
        while !self.is_stopped.load(Ordering::Relaxed) {
            let key = fastrand::choice(&keys).unwrap();
            let patience = Duration::from_millis(if fastrand::u8(..5) == 0 { fastrand::u64(..200) } else { 600_000 });
            let Ok(lock) = timeout(patience, self.locks.acquire(key).wait(Duration::MAX)).await else {
                emit("load", "cancelled", json!({}));
                continue;
            };
            let turn = async {
                let lock = lock?;
                let start = now();
                sleep(Duration::from_millis(fastrand::u64(..10))).await;
                emit("load", "worked", json!({ "key": key, "fence": lock.fence(), "start": start }));
                lock.release().await
            };
            if let error @ Err(_) = turn.await {
                emit("load", "failed", describe(error));
            }
        }
    }
}

fn connect(settings: &Value, port: &str) -> Client {
    let scheme = if settings["ca"].is_null() { "redis" } else { "rediss" };
    let [user, password, host] = ["username", "password", "host"].map(|name| text(&settings[name]));
    let login = if password.is_empty() { String::new() } else { format!("{user}:{password}@") };
    let url = format!("{scheme}://{login}{host}:{}/{}", settings[port], settings["db"].as_u64().unwrap_or(0));
    let root_cert = settings["ca"].as_str().map(|file| std::fs::read(file).unwrap());
    match root_cert {
        None => Client::open(url).unwrap(),
        Some(_) => Client::build_with_tls(url, TlsCertificates { client_tls: None, root_cert }).unwrap(),
    }
}

fn with_options(call: Acquire, options: &Value) -> Acquire {
    options.as_object().into_iter().flatten().fold(call, |call, (name, value)| {
        let time = || Duration::from_secs_f64(value.as_f64().unwrap());
        let count = || value.as_u64().unwrap().try_into().unwrap();
        match name.as_str() {
            "shared" | "ephemeral" if value == false => call,
            "shared" => call.shared(),
            "ephemeral" => call.ephemeral(),
            "wait" => call.wait(time()),
            "ttl" => call.ttl(time()),
            "max_hold" => call.max_hold(time()),
            "priority" => call.priority(text(value).parse().unwrap()),
            "limit" => call.limit(count()),
            "permits" => call.permits(count()),
            "supersede" => call.supersede(value.as_u64().unwrap()),
            "meta" => call.meta(text(value)),
            _ => panic!("no such option: {name}"),
        }
    })
}

async fn finish(id: &str, cancelled: oneshot::Receiver<()>, block: impl Future<Output = Result<(), Error>>) {
    let end = tokio::select! {
        biased;
        _ = cancelled => json!({ "error": "cancelled" }),
        result = block => describe(result),
    };
    emit(id, "done", end);
}

fn describe_grant(lock: &Lock) -> Value {
    json!({ "key": lock.key(), "fence": lock.fence(), "owner": lock.owner(), "waited": lock.waited().as_secs_f64() })
}

/// Gives an error the name that it has in Python.
fn describe(result: Result<(), Error>) -> Value {
    let Err(error) = result else { return json!({ "error": null }) };
    let name = match error.kind() {
        ErrorKind::Timeout => "LockTimeoutError",
        ErrorKind::Deadlock => "DeadlockError",
        ErrorKind::Lost(_) => "LockLostError",
        ErrorKind::Cancelled => "LockCancelledError",
        ErrorKind::Superseded => "LockSupersededError",
        ErrorKind::Unavailable => "UnavailableError",
        ErrorKind::UnsupportedServer => "UnsupportedServerError",
        ErrorKind::Invalid => "ValueError",
        ErrorKind::Command => "ResponseError",
        _ => "LockError",
    };
    json!({ "error": name, "text": error.to_string() })
}

fn emit_leader(id: &str, leader: Option<Leader>) {
    let leader = leader.as_ref();
    let [value, owner] = [leader.map(|leader| &leader.value), leader.map(|leader| &leader.owner)];
    emit(id, "leader", json!({ "value": value, "owner": owner, "fence": leader.map(|leader| leader.fence) }));
}

fn emit(id: &str, event: &str, mut fields: Value) {
    (fields["id"], fields["event"], fields["at"]) = (id.into(), event.into(), now().into());
    println!("{fields}");
}

/// Reads the clock that all drivers share.
fn now() -> f64 {
    Duration::from(clock_gettime(ClockId::CLOCK_MONOTONIC).unwrap()).as_secs_f64()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// One text or a list of them.
fn texts(value: &Value) -> Vec<String> {
    let items = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
    items.iter().map(|item| item.as_str().map_or_else(|| item.to_string(), str::to_owned)).collect()
}
