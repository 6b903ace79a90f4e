//! Kills connections that were abandoned with pending replies. Their requests may still be buffered in the kernel, a proxy or a stalled
//! server, and could run long after the caller got an error. The next new link therefore sends `CLIENT KILL` before anything else. After
//! that, each lost request has either run or never will.

use std::cell::Cell;
use std::rc::Rc;

use tokio::sync::Mutex;

use super::connector::ServerConnector;
use crate::connect::kill::{ClientKillQueue, KillHandle};
use crate::connect::{ConnectError, ConnectResult, ConnectedLink, HandshakeMode, LinkKey};
use crate::wire::{command_bytes, is_busy_error};
use lockgate_resp::protocol::frame::{Value, decode};

/// Sends `CLIENT KILL` for one worker's lost or silent connections to one server.
#[derive(Default)]
pub(super) struct LostLinkKiller {
    pub queue: Rc<ClientKillQueue>,
    /// Lets only one new link at a time send the `CLIENT KILL` commands. Other new links wait until it has finished.
    kill_mutex: Mutex<()>,
    has_warned: Cell<bool>,
}

impl LostLinkKiller {
    /// Kills all lost links. The kills are sent on the new link `connected` or, if `service` is set, on a link with Lockgate's credentials.
    pub(super) async fn kill_all(
        &self,
        connected: &mut ConnectedLink,
        service: Option<&ServerConnector>,
    ) -> ConnectResult<()> {
        let _guard = self.kill_mutex.lock().await;
        if !self.queue.prune_and_check_pending() {
            return Ok(());
        }
        let Some(service) = service else { return self.send_kills_on(connected).await };
        let key = LinkKey::for_service_user(service.endpoint.db());
        match service.connect(HandshakeMode::Full, &key, service.silence_timeout()).await {
            Ok(mut link) => self.send_kills_on(if link.needs_auth { connected } else { &mut link }).await,
            Err(ConnectError::Refused(line)) if is_busy_error(&line) => Ok(()),
            Err(ConnectError::Refused(line)) => {
                self.warn_once(&String::from_utf8_lossy(&line));
                self.queue.clear();
                Ok(())
            }
            Err(why) => Err(why),
        }
    }

    /// Sends `CLIENT KILL` on `connected` for each queued link. After `-BUSY` the links stay queued for a retry. Any other reply, even an
    /// error, removes them, because nothing more can be done.
    async fn send_kills_on(&self, connected: &mut ConnectedLink) -> ConnectResult<()> {
        if connected.is_server_busy {
            return Ok(());
        }
        // Read the queue as late as possible, so that links that were only slow have received their replies and are spared.
        let targets = self.queue.targets();
        let run_id = connected.run_id.clone();
        // Kill only connections to this run of the server: after a restart, the same client ID belongs to another connection.
        let is_same_run = |handle: &KillHandle| run_id.as_ref() == Some(&handle.run_id);
        let silent = targets.iter().filter(|(handle, link)| link.is_some() && is_same_run(handle));
        let silent_ids = silent.map(|(handle, _)| handle.client_id.to_string()).collect();
        let paused = find_paused_client_ids(connected, silent_ids).await?;
        let kills: Vec<Vec<u8>> = targets
            .iter()
            .filter(|(handle, _)| is_same_run(handle))
            .filter(|(handle, _)| !paused.contains(&handle.client_id))
            .map(|(handle, _)| command_bytes(&[b"CLIENT", b"KILL", b"ID", handle.client_id.to_string().as_bytes()]))
            .collect();
        let mut are_killed = run_id.is_some();
        for reply in connected.request_many(&kills.concat(), kills.len()).await? {
            match decode(&reply) {
                Ok(Value::Error(line)) if is_busy_error(line) => return Ok(()),
                Ok(Value::Error(line)) => {
                    are_killed = false;
                    self.warn_once(&String::from_utf8_lossy(line));
                }
                reply => tracing::debug!(?reply, "killed a lost link that had unanswered requests"),
            }
        }
        if run_id.is_none() {
            self.warn_once("INFO server has no run_id");
        }
        for (handle, link) in &targets {
            match link {
                Some(link) if paused.contains(&handle.client_id) => link.on_paused_by_server(),
                Some(link) if are_killed => link.on_killed_upstream(),
                _ => {}
            }
        }
        self.queue.finish_kills(&targets, &paused);
        Ok(())
    }

    fn warn_once(&self, why: &str) {
        if !self.has_warned.replace(true) {
            tracing::warn!(
                upstream = why,
                "could not kill a lost link upstream (CLIENT KILL, INFO): its requests may still run; see docs/deploy/permissions.md"
            );
        }
    }
}

/// Returns the client IDs in `ids` that `CLIENT PAUSE` is blocking. The requests of those clients have arrived and will be answered.
async fn find_paused_client_ids(connected: &mut ConnectedLink, ids: Vec<String>) -> ConnectResult<Vec<u64>> {
    if ids.is_empty() {
        return Ok(Vec::new());
    }
    let argv = [&["CLIENT", "LIST", "ID"].map(String::from)[..], &ids].concat();
    let reply = connected.request_one(&command_bytes(&argv.iter().map(String::as_bytes).collect::<Vec<_>>())).await?;
    let list = decode(&reply).ok().and_then(|list| list.as_bytes()).unwrap_or_default();
    let blocked_id = |line: &str| {
        let field = |name| line.split(' ').find_map(|field| field.strip_prefix(name));
        field("id=").filter(|_| field("flags=").is_some_and(|flags| flags.contains('b')))?.parse().ok()
    };
    Ok(String::from_utf8_lossy(list).lines().filter_map(blocked_id).collect())
}
