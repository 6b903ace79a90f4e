//! Leader election. The leadership is an exclusive lock, and the leader's value is its metadata.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use redis::{Value, cmd};
use tokio::time::{Instant, sleep, sleep_until};

use crate::connection::Role;
use crate::error::{Error, ErrorKind};
use crate::hold::state::Hold;
use crate::holders::Holder;
use crate::link::Link;
use crate::lock::{Acquire, Lock};
use crate::scope::Scope;
use crate::session::RETRY_DELAY;
use crate::work;

/// The codes of the refusals that asking again cannot cure.
const FINAL_CODES: [&str; 5] = ["ERR", "WRONGTYPE", "NOPERM", "NOAUTH", "WRONGPASS"];
const CAMPAIGN_PAUSE: Duration = Duration::from_secs(1);
/// It ends before the node could be taken for silent.
const OBSERVE_WAIT_MS: u64 = 2000;

/// Who leads.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Leader {
    /// What the leader has campaigned with, such as its address.
    pub value: String,
    pub owner: String,
    pub fence: u64,
}

impl Leader {
    pub(crate) fn from_holder(holder: Holder) -> Option<Leader> {
        Some(Leader { fence: holder.fence?, value: holder.meta, owner: holder.owner })
    }
}

impl Acquire {
    /// Like [`Locks::lead`](crate::Locks::lead), with the options `ttl`, `priority`, `ephemeral` and `max_hold`.
    pub async fn lead<T>(self, value: impl Into<String>, mut work: impl AsyncFnMut(&Lock) -> T) -> Result<T, Error> {
        if !self.options.mode.is_exclusive() {
            return Err(Error::new(ErrorKind::Invalid, "a leadership cannot be shared or counted"));
        }
        if self.options.supersede.is_some() {
            return Err(Error::new(ErrorKind::Invalid, "a leadership cannot be superseded"));
        }
        let mut campaign = self.meta(value).wait(Duration::MAX);
        campaign.options.is_leadership = true;
        loop {
            let lock = match campaign.clone().await {
                Ok(lock) => lock,
                Err(error) if is_final(&error) => return Err(error),
                Err(error) => {
                    tracing::warn!("the campaign has failed, and is tried again: {error}");
                    sleep(CAMPAIGN_PAUSE).await;
                    continue;
                }
            };
            // A loss is reported a tenth of the lease before its end, and the work gets half of that to stop by itself.
            let overdue = async {
                lock.lost().await;
                sleep(lock.lease().length / 20).await;
            };
            let watch = async {
                join_all(lock.holds().iter().map(|hold| watch_holder(&campaign.scope, hold)).collect::<Vec<_>>()).await;
                pending().await
            };
            let result = tokio::select! {
                biased;
                () = overdue => None,
                result = work::call(&mut work, &lock) => lock.check().is_ok().then_some(result),
                () = watch => None,
            };
            // A loss that only the release finds does not undo a resignation.
            let _ = lock.release().await;
            if let Some(result) = result {
                return Ok(result);
            }
        }
    }
}

/// The node reports the loss only of a lock that it renews. Any other is renewed at once if it seems to have another holder.
async fn watch_holder(scope: &Arc<Scope>, hold: &Hold) {
    if hold.options.is_bound() {
        return;
    }
    let mut observer = Observer::new(scope, hold.key());
    while let Ok(leader) = observer.next().await {
        if leader.map(|leader| leader.fence) != hold.granted().map(|grant| grant.fence) {
            hold.suspicion.notify_one();
        }
    }
}

fn is_final(error: &Error) -> bool {
    match error.kind() {
        ErrorKind::Cancelled | ErrorKind::UnsupportedServer | ErrorKind::Invalid => true,
        _ => error.code().is_some_and(|code| FINAL_CODES.contains(&code)),
    }
}

/// Follows who leads, on a connection of its own.
#[must_use = "nothing is observed until `next` is called"]
pub struct Observer {
    scope: Arc<Scope>,
    key: String,
    link: Link,
    /// The fence that `LOCK.OBSERVE` compares with, once it is known.
    seen_fence: Option<i64>,
    reported: Option<Option<Leader>>,
}

impl Observer {
    pub(crate) fn new(scope: &Arc<Scope>, key: &str) -> Self {
        let link = Link::new(&scope.session, "", "");
        Observer { scope: scope.clone(), key: key.to_owned(), link, seen_fence: None, reported: None }
    }

    /// Returns who leads now, or `None` if nobody does. Each further call waits for a change, and rides out outages.
    ///
    /// It is safe to cancel. After [`Locks::close`](crate::Locks::close) it fails with [`ErrorKind::Cancelled`].
    pub async fn next(&mut self) -> Result<Option<Leader>, Error> {
        let scope = self.scope.clone();
        let result = scope.while_open(self.await_change()).await;
        result.map_err(|error| error.with_key(&self.key))
    }

    async fn await_change(&mut self) -> Result<Option<Leader>, Error> {
        loop {
            let asked_at = Instant::now();
            match self.ask().await {
                Ok(Value::Nil) => {}
                Ok(info) => {
                    let holder = Holder::parse(&info);
                    self.seen_fence =
                        Some(holder.as_ref().map_or(0, |holder| holder.fence.map_or(-1, u64::cast_signed)));
                    let leader = holder.and_then(Leader::from_holder);
                    if self.reported.replace(leader.clone()).as_ref() != Some(&leader) {
                        return Ok(leader);
                    }
                }
                Err(error) if error.is_transient() => {}
                Err(error) => return Err(error),
            }
            sleep_until(asked_at + RETRY_DELAY).await;
        }
    }

    /// The connection is kept only after a reply, so a call that was cancelled or has failed does not delay the next.
    async fn ask(&mut self) -> Result<Value, Error> {
        let home = self.link.home.take();
        let connection = match &home {
            Some(home) => home.connection.clone(),
            None => self.scope.session.connect(Role::Private).await?,
        };
        let mut command = cmd(if self.seen_fence.is_some() { "LOCK.OBSERVE" } else { "LOCK.INFO" });
        command
            .arg(self.scope.stored_key(&self.key))
            .arg(self.seen_fence.map(|fence| (fence, "WAIT", OBSERVE_WAIT_MS)));
        let reply = self.link.send(&connection, command).await?;
        self.link.home = Some(reply.attachment);
        Ok(reply.value)
    }
}
