//! What is special to the Rust package. `client_packages.rs` has what it shares with the other languages.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lockgate_client::{Error, ErrorKind, Lock, Locks, unique_owner};
use lockgate_testkit::relay::Relay;
use lockgate_testkit::{Fixture, Reply, TIMEOUT, eventually};
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::{Instrument, info_span};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};
use tracing_subscriber::registry::Registry;

/// A lock that is left behind with this lease outlasts the test.
const LONG: Duration = Duration::from_secs(600);

fn connect(fixture: &Fixture) -> Locks {
    Locks::new(&redis::Client::open(format!("redis://{}", fixture.lockgate.addr())).unwrap())
}

fn one_thread_runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

/// Ends when `key` has a waiter, and runs the caller's tasks meanwhile.
async fn queued(fixture: &Fixture, key: &str) {
    while fixture.client().run(&format!("LOCK.INFO {key}")).field("waiters") != Reply::Int(1) {
        sleep(Duration::from_millis(10)).await;
    }
}

#[test]
fn a_lock_that_is_dropped_at_the_end_of_block_on_is_released() {
    let fixture = Fixture::new();
    let runtime = one_thread_runtime();
    let locks = connect(&fixture);
    for call in [locks.acquire("job"), locks.acquire("job").ephemeral(), locks.acquire("job").shared()] {
        runtime.block_on(async { drop(call.ttl(LONG).await.unwrap()) });
        fixture.await_free("job");
    }
    // This one is dropped outside of the runtime.
    let lock = runtime.block_on(locks.acquire("job").ttl(LONG).into_future()).unwrap();
    assert_eq!(fixture.holder("job").as_deref(), Some(lock.owner()));
    drop(lock);
    fixture.await_free("job");
}

#[test]
fn a_wait_that_is_given_up_at_the_end_of_block_on_leaves_the_queue_and_any_grant() {
    let fixture = Fixture::new();
    let runtime = one_thread_runtime();
    let locks = connect(&fixture);
    let mut rival = fixture.client();
    for is_granted_meanwhile in [false, true] {
        assert!(rival.run("LOCK.ACQUIRE job rival TTL 600000").int() > 0);
        let mut wait = locks.acquire("job").ttl(LONG).wait(LONG).into_future();
        runtime.block_on(async {
            tokio::select! {
                result = &mut wait => panic!("the wait has ended with {result:?}"),
                () = queued(&fixture, "job") => {}
            }
        });
        if is_granted_meanwhile {
            rival.releases("job", "rival");
            eventually("the waiter has the lock", || fixture.holder("job"));
            drop(wait);
        } else {
            drop(wait);
            fixture.await_waiters("job", 0);
            rival.releases("job", "rival");
        }
        fixture.await_free("job");
    }
}

struct Scheduler {
    locks: Locks,
    term_count: u32,
}

impl Scheduler {
    async fn serve(&self, lock: &Lock) -> u64 {
        tokio::task::yield_now().await;
        lock.fence()
    }

    async fn lead(&self) -> Result<u64, Error> {
        self.locks.lead("leader", "ann", async |lock: &Lock| self.serve(lock).await).await
    }

    async fn lead_and_count(&mut self) -> Result<u64, Error> {
        let call = self.locks.acquire("leader");
        let work = async |lock: &Lock| {
            self.term_count += 1;
            self.serve(lock).await
        };
        call.lead("ann", work).await
    }
}

#[tokio::test]
async fn a_spawned_task_leads_with_work_that_borrows_self() {
    let fixture = Fixture::new();
    let mut scheduler = Scheduler { locks: connect(&fixture), term_count: 0 };
    let task = tokio::spawn(async move {
        let fences = [scheduler.lead().await.unwrap(), scheduler.lead_and_count().await.unwrap()];
        (fences, scheduler.term_count)
    });
    let ([first, second], term_count) = task.await.unwrap();
    assert!(first < second);
    assert_eq!(term_count, 1);
}

#[tokio::test]
async fn a_cancelled_wait_ends_also_for_a_user_who_may_not_poll() {
    let users = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(users.path(), "user default on nopass +@all ~* &*\nuser ci on >pw +lock.acquire ~*\n").unwrap();
    let fixture = Fixture::with_config(&format!("[acl]\nfile = {:?}", users.path()));
    let locks = Locks::new(&redis::Client::open(format!("redis://ci:pw@{}", fixture.lockgate.addr())).unwrap());
    let mut operator = fixture.client();
    assert!(operator.run("LOCK.ACQUIRE job rival TTL 600000").int() > 0);
    let wait = tokio::spawn(locks.acquire("job").owner("ann").wait(LONG).into_future());
    // Such a user waits in slices, and a cancellation at the very end of one looks like its timeout.
    while !wait.is_finished() {
        operator.run("LOCK.CANCEL job ann");
        sleep(Duration::from_millis(100)).await;
    }
    assert_eq!(wait.await.unwrap().unwrap_err().kind(), ErrorKind::Cancelled);
}

#[test]
fn each_owner_has_a_random_part_of_its_own() {
    let [first, second] = [(); 2].map(|()| unique_owner());
    let [(process, first), (same_process, second)] = [&first, &second].map(|owner| owner.rsplit_once(':').unwrap());
    assert!(process == same_process && process.ends_with(&format!(":{}", std::process::id())), "{process}");
    let [first, second] = [first, second].map(|random| u64::from_str_radix(random, 16).unwrap());
    assert!(first.abs_diff(second) > 1 << 16, "{first} and {second} come from a counter");
}

/// A span's name, its parent's name, and its fields.
#[derive(Debug, Default)]
struct Recorded(HashMap<&'static str, String>);

impl Visit for Recorded {
    fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
        self.0.insert(field.name(), format!("{value:?}").trim_matches('"').to_owned());
    }
}

/// Has the spans that are closed.
#[derive(Clone, Default)]
struct Recorder(Arc<Mutex<Vec<Recorded>>>);

impl Recorder {
    fn take(&self) -> Vec<String> {
        let describe = |span: Recorded| {
            let fields = ["parent", "name", "lock.key", "lock.fence", "otel.status_description"];
            Vec::from_iter(fields.iter().filter_map(|name| span.0.get(name).cloned())).join(" ")
        };
        self.0.lock().unwrap().drain(..).map(describe).collect()
    }
}

impl Layer<Registry> for Recorder {
    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, Registry>) {
        let span = context.span(id).unwrap();
        let parent = span.parent().map_or("root", |parent| parent.name());
        let mut recorded = Recorded([("name", span.name().to_owned()), ("parent", parent.to_owned())].into());
        attributes.record(&mut recorded);
        span.extensions_mut().insert(recorded);
    }

    fn on_record(&self, id: &Id, values: &Record<'_>, context: Context<'_, Registry>) {
        values.record(context.span(id).unwrap().extensions_mut().get_mut::<Recorded>().unwrap());
    }

    fn on_close(&self, id: Id, context: Context<'_, Registry>) {
        self.0.lock().unwrap().extend(context.span(&id).unwrap().extensions_mut().remove::<Recorded>());
    }
}

#[tokio::test]
async fn the_wait_and_the_hold_are_spans_below_the_callers() {
    let fixture = Fixture::new();
    let locks = connect(&fixture);
    let recorder = Recorder::default();
    // With a single subscriber, `tracing` lets a thread of another test, which has none, switch a span off for all.
    let _second = tracing::Dispatch::new(Registry::default());
    let _subscription = tracing::subscriber::set_default(Registry::default().with(recorder.clone()));
    let request = async {
        let lock = locks.acquire("job").await.unwrap();
        let fence = lock.fence();
        assert_eq!(recorder.take(), [format!("request lock.wait job {fence}")]);

        assert!(locks.acquire("job").if_free().await.unwrap().is_none());
        let timeout = locks.acquire("job").wait(Duration::from_millis(1)).await.unwrap_err();
        assert_eq!(recorder.take(), ["request lock.wait job".to_owned(), format!("request lock.wait job {timeout}")]);

        lock.release().await.unwrap();
        assert_eq!(recorder.take(), [format!("request lock.hold job {fence}")]);

        let lock = locks.acquire("job").await.unwrap();
        let fence = lock.fence();
        fixture.client().run("LOCK.FORCE job");
        let loss = lock.release().await.unwrap_err();
        assert_eq!(recorder.take()[1..], [format!("request lock.hold job {fence} {loss}")]);
    };
    request.instrument(info_span!("request")).await;
}

#[tokio::test]
async fn a_grant_that_comes_too_late_serves_a_later_call_under_overload() {
    const PATIENCE: Duration = Duration::from_millis(500);
    const TASKS: u32 = 50;
    let fixture = Fixture::new();
    let relay = Relay::start(fixture.lockgate.addr());
    // A call thus learns of its grant only after it has given up.
    relay.delay_replies(PATIENCE / TASKS * 2);
    let locks = Locks::new(&redis::Client::open(relay.url()).unwrap());
    let overloaded_at = Instant::now() + PATIENCE * 2;
    let (sender, mut turns) = tokio::sync::mpsc::unbounded_channel();
    let last_fence = Arc::new(tokio::sync::Mutex::new(0));
    let mut tasks = JoinSet::new();
    for number in 0..TASKS {
        let locks = locks.clone();
        let sender = sender.clone();
        let last_fence = last_fence.clone();
        tasks.spawn(async move {
            sleep(PATIENCE / TASKS * number).await;
            while !sender.is_closed() {
                let Ok(lock) = timeout(PATIENCE, locks.acquire("job").ttl(LONG)).await else { continue };
                let lock = lock.unwrap();
                let mut last_fence = last_fence.try_lock().expect("no other call works");
                assert!(std::mem::replace(&mut *last_fence, lock.fence()) < lock.fence());
                sleep(PATIENCE / 10).await;
                drop(last_fence);
                if Instant::now() > overloaded_at && lock.waited() < PATIENCE * 2 / 3 {
                    let _ = sender.send(());
                }
                lock.release().await.unwrap();
            }
        });
    }
    for _ in 0..5 {
        timeout(TIMEOUT * 3, turns.recv()).await.expect("a call overtakes those that are about to give up");
    }
    drop(turns);
    tasks.join_all().await;
    // A grant that no call has taken would keep the lock for its lease.
    locks.acquire("job").await.unwrap().release().await.unwrap();
}
