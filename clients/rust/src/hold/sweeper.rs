//! Ends the holds whose runtime has stopped running their tasks.
//!
//! A runtime with one thread runs tasks only inside `block_on`. If a lock or a wait is dropped at the end of that call, no task releases
//! it, but the connection stays open, and so the node would renew the lock for as long as the process lives. A thread of the package
//! notices that the runtime stands still, and releases the lock on a connection of its own.

use std::io;
use std::sync::{Arc, LazyLock, Weak};
use std::time::Duration;

use redis::Cmd;
use tokio::runtime::{Builder, Handle, RuntimeFlavor};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{sleep, timeout};

use super::state::Hold;
use crate::connection::Role;
use crate::error::Error;
use crate::link::Link;
use crate::session::Session;

/// How long a hold's own task has for the release, and how long its runtime then has to show that it runs.
const PATIENCE: Duration = Duration::from_millis(50);
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// Each sweep has a connection.
static SWEEPS: Semaphore = Semaphore::const_new(8);

/// Sees to it that a hold without users ends, even if its task is never run again.
pub(super) fn watch(hold: &Arc<Hold>) {
    static SWEEPER: LazyLock<io::Result<mpsc::UnboundedSender<Weak<Hold>>>> = LazyLock::new(start_thread);
    if hold.runtime.runtime_flavor() != RuntimeFlavor::CurrentThread || !hold.owes_release() {
        return;
    }
    match &*SWEEPER {
        Ok(sweeper) => drop(sweeper.send(Arc::downgrade(hold))),
        Err(error) => tracing::warn!("the lock '{}' is released only while its runtime runs: {error}", hold.key()),
    }
}

fn start_thread() -> io::Result<mpsc::UnboundedSender<Weak<Hold>>> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let (sender, mut receiver) = mpsc::unbounded_channel();
    let serve = async move {
        let mut holds = Vec::new();
        while receiver.recv_many(&mut holds, usize::MAX).await > 0 {
            // Most holds are gone after this, and those that are sent meanwhile wake no thread.
            sleep(PATIENCE).await;
            for hold in holds.drain(..) {
                tokio::spawn(follow(hold));
            }
        }
    };
    std::thread::Builder::new().name("lockgate-sweep".to_owned()).spawn(move || runtime.block_on(serve))?;
    Ok(sender)
}

/// Sweeps once for each time that the runtime stops, because it may have sent a request in between.
///
/// No reference to the hold is kept over a wait: the last one releases the lock when the runtime shuts down at the end of `main`.
async fn follow(hold: Weak<Hold>) {
    let unreleased = || hold.upgrade().filter(|hold| hold.owes_release());
    while let Some(runtime) = unreleased().map(|hold| Handle::clone(&hold.runtime)) {
        let mut probe = runtime.spawn(async {});
        let mut pause = PATIENCE;
        while timeout(pause, &mut probe).await.is_err() {
            let _turn = SWEEPS.acquire().await;
            let Some(sweep) = unreleased().and_then(|hold| Sweep::prepare(&hold)) else { return };
            pause = match sweep.run().await {
                Ok(()) => Duration::MAX,
                Err(error) if error.is_transient() => RETRY_PAUSE,
                Err(error) => {
                    tracing::warn!("the lock '{}' is released only when its runtime runs again: {error}", sweep.key);
                    Duration::MAX
                }
            };
        }
        sleep(PATIENCE).await;
    }
}

/// The commands that end one hold.
struct Sweep {
    key: String,
    session: Arc<Session>,
    /// For a wait, which can be on another node.
    cancel: Option<Cmd>,
    release: Cmd,
}

impl Sweep {
    fn prepare(hold: &Hold) -> Option<Self> {
        // The task may end before these commands arrive, and they must not reach the owner's next call.
        hold.owner.retire(hold.stored_key());
        let fence = hold.granted().map(|grant| grant.fence);
        hold.mark_swept().then(|| Sweep {
            key: hold.key().to_owned(),
            session: hold.session.clone(),
            cancel: fence.is_none().then(|| hold.command("LOCK.CANCEL")),
            release: hold.release_command(fence),
        })
    }

    async fn run(&self) -> Result<(), Error> {
        let connection = self.session.connect(Role::Private).await?;
        let mut link = Link::new(&self.session, "", "");
        // The cancellation goes first, so that no grant can follow the release.
        let cancel = self.cancel.clone().map(|cancel| link.send(&connection, cancel));
        let release = link.send(&connection, self.release.clone());
        let cancelled = match cancel {
            Some(cancel) => cancel.await.map(drop),
            None => Ok(()),
        };
        release.await.and(cancelled)
    }
}
