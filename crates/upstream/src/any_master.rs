//! Chooses a master of a quorum for a request that any of them can answer, such as the commands that open a client's connection.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};

use crate::links::ServerLinks;
use crate::wire::command_bytes;

/// How long a request waits for one master before it is also sent to the next. Declaring a frozen master down takes many seconds.
const HEDGE_DELAY: Duration = Duration::from_millis(250);

/// One worker's list of the masters that have kept a request waiting, and have not answered since.
#[derive(Default)]
pub(crate) struct SlowMasters(Rc<RefCell<Vec<Rc<ServerLinks>>>>);

impl SlowMasters {
    /// Keeps the available `masters`, with the slow ones last.
    pub fn by_preference(&self, mut masters: Vec<Rc<ServerLinks>>) -> Vec<Rc<ServerLinks>> {
        masters.retain(|master| master.is_available());
        masters.sort_by_key(|master| self.contains(master));
        masters
    }

    /// Runs `attempt` on one master after another, and returns the first result. An attempt returns `None` if its master is unavailable. A
    /// slow attempt continues beside the next one.
    pub async fn first_result<T, F: Future<Output = Option<T>>>(
        &self,
        masters: Vec<Rc<ServerLinks>>,
        attempt: impl Fn(Rc<ServerLinks>) -> F,
    ) -> Option<T> {
        let mut running = FuturesUnordered::new();
        for master in self.by_preference(masters) {
            running.push(attempt(master.clone()));
            match tokio::time::timeout(HEDGE_DELAY, running.next()).await {
                Ok(Some(Some(result))) => return Some(result),
                Ok(_) => {}
                Err(_) => self.insert(master),
            }
        }
        while let Some(result) = running.next().await {
            if result.is_some() {
                return result;
            }
        }
        None
    }

    fn contains(&self, master: &Rc<ServerLinks>) -> bool {
        self.0.borrow().iter().any(|slow| Rc::ptr_eq(slow, master))
    }

    /// Lists `master` until it has answered a `PING` or is known to be down.
    fn insert(&self, master: Rc<ServerLinks>) {
        if self.contains(&master) {
            return;
        }
        self.0.borrow_mut().push(master.clone());
        let list = self.0.clone();
        tokio::task::spawn_local(async move {
            let _ = master.call_as_service(master.url_db(), &command_bytes(&[b"PING"])).await;
            list.borrow_mut().retain(|slow| !Rc::ptr_eq(slow, &master));
        });
    }
}
