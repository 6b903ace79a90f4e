//! The connection on which a node recovers one master. It is new, so it leads to the server that has the address now, and everything on it
//! runs on one process.

use std::rc::Rc;
use std::sync::LazyLock;
use std::time::Duration;

use super::roster_reply::parse_roster;
use crate::logic::{Roster, RosterEdit, RoundTrip};
use lockgate_core::decimal::parse_decimal;
use lockgate_core::domain::{Db, MonotonicTime};
use lockgate_core::recovery::Eviction;
use lockgate_resp::protocol::args::args;
use lockgate_store::reply::Reply;
use lockgate_store::script::assemble_script;
use lockgate_store::{RegistryControl, Result, StoreError, companion, unexpected_reply};
use lockgate_upstream::call::CallError;
use lockgate_upstream::capabilities::Capability;
use lockgate_upstream::cluster::slot::Slot;
use lockgate_upstream::connect::ConnectError;
use lockgate_upstream::epoch::MasterIdentity;
use lockgate_upstream::link::LinkLost;
use lockgate_upstream::link::watch::{WatchEvent, WatchLink};
use lockgate_upstream::links::ServerLinks;
use lockgate_upstream::lock_masters::LockMaster;
use lockgate_upstream::{ReplicationInfo, info_field};

static ROSTER_SCRIPT: LazyLock<String> = LazyLock::new(|| assemble_script("roster.lua"));

/// What a change of the roster does with the digests.
#[derive(Debug, Clone, Copy)]
pub enum DigestsChange<'a> {
    None,
    Post {
        node: &'a str,
        digests: &'a [u8],
    },
    DeleteAll,
    /// Like `None`, and the edits apply on a master that is at `maxmemory` too.
    NoneIgnoringMaxmemory,
}

pub struct MasterConnection {
    link: WatchLink<()>,
    links: Rc<ServerLinks>,
    pub(super) leases: RegistryControl,
    selected_db: Db,
    roster_keys: [Vec<u8>; 2],
    /// Set for the roster of rounds for slots, which is not needed between them.
    roster_lifetime_ms: Option<u64>,
    /// The master imports the slots of the keys, so each request needs an `ASKING`.
    is_importer: bool,
    /// The keys of one script must share a slot.
    pub(super) has_slots: bool,
    /// The master has the script that restores leases.
    pub(super) has_restore_script: bool,
}

impl MasterConnection {
    pub async fn open(master: &LockMaster, leases: RegistryControl) -> Result<MasterConnection> {
        let capabilities = &master.links.settings().capabilities;
        capabilities.wait_for_probes().await;
        let is_sharded = capabilities.lacks(Capability::CrossSlotScripts);
        let first_slot = master.keys.first_slot().or(Slot::from_number(0).filter(|_| is_sharded));
        MasterConnection::connect(master.links.clone(), first_slot, leases).await
    }

    /// A connection for the keys that have moved to the master of `links`. It has no use for a roster.
    pub async fn open_to_importer(links: Rc<ServerLinks>, leases: RegistryControl) -> Result<MasterConnection> {
        let connection = MasterConnection::connect(links, Slot::from_number(0), leases).await?;
        Ok(MasterConnection { is_importer: true, ..connection })
    }

    async fn connect(links: Rc<ServerLinks>, first_slot: Option<Slot>, leases: RegistryControl) -> Result<Self> {
        if !links.is_available() {
            return Err(CallError::Unavailable("the master is down".into()).into());
        }
        let connected =
            links.reachability.connect(&links.connector.service_link_key()).await.map_err(|error| match error {
                ConnectError::Refused(line) => StoreError::from_raw_reply(&line),
                ConnectError::Unreachable(why) => CallError::Unavailable(why.to_string()).into(),
            })?;
        Ok(MasterConnection {
            link: WatchLink::new(connected),
            selected_db: links.url_db(),
            roster_keys: companion::roster_keys(first_slot),
            roster_lifetime_ms: None,
            is_importer: false,
            has_slots: first_slot.is_some(),
            has_restore_script: false,
            links,
            leases,
        })
    }

    /// Switches to the hash that has the master's register. In a cluster, that is in its `steady_slot`.
    pub fn use_register(&mut self, steady_slot: Option<Slot>) {
        steady_slot.inspect(|slot| self.roster_keys = companion::roster_keys(Some(*slot)));
    }

    /// Switches to the roster of the master's rounds for slots, which expires `lifetime_ms` after its last update.
    pub fn use_slot_roster(&mut self, steady_slot: Slot, lifetime_ms: u64) {
        (self.roster_keys, self.roster_lifetime_ms) = (companion::slot_roster_keys(steady_slot), Some(lifetime_ms));
    }

    /// Like [`Self::use_slot_roster`], for the rounds of another master, which has the ID `master_id`.
    pub fn use_slot_roster_of(&mut self, steady_slot: Slot, master_id: &str, lifetime_ms: u64) {
        self.use_slot_roster(steady_slot, lifetime_ms);
        self.roster_keys.iter_mut().for_each(|key| key.extend_from_slice(format!(":{master_id}").as_bytes()));
    }

    /// Returns the master's identity and the text of `INFO replication`.
    pub async fn identify(&mut self) -> Result<(MasterIdentity, Vec<u8>)> {
        self.send(&[b"INFO", b"server"]);
        self.send(ReplicationInfo::COMMAND);
        match (self.receive().await, self.receive().await) {
            (Ok(Reply::Text(server)), Ok(Reply::Text(replication))) => {
                Ok((MasterIdentity::from_info(&server, &replication), replication))
            }
            (Err(error), _) | (_, Err(error)) => Err(error),
            _ => Err(unexpected_reply()),
        }
    }

    /// The time that other nodes have had to reach this master. `None` if it reports no uptime.
    ///
    /// A promoted server's uptime includes its time as a replica, so only the time since this node first reached it counts.
    pub async fn time_as_master(&mut self, identity: &MasterIdentity) -> Result<Option<Duration>> {
        let info = self.info(b"server").await?;
        let observed = info_field(&info, "run_id").map(|run_id| self.links.server_health().observed_uptime(run_id));
        // The reported number is the difference of two times that were both rounded down.
        let reported = info_field(&info, "uptime_in_seconds").and_then(parse_decimal);
        let reported = reported.map(|secs| if identity.was_promoted() { 0 } else { secs.saturating_sub(1) });
        Ok(reported.map(|secs| Duration::from_secs(secs).max(observed.unwrap_or_default())))
    }

    /// The master's time in Unix ms; `None` if it refuses to tell.
    pub async fn read_clock(&mut self) -> Result<(Option<u64>, RoundTrip)> {
        let sent_at = self.send(&[b"TIME"]);
        let reply = match self.receive().await {
            Err(error @ StoreError::Call(_)) => return Err(error),
            reply => reply.ok(),
        };
        let unix_ms = reply.and_then(|reply| match reply.as_array().ok()? {
            [Reply::Text(secs), Reply::Text(micros)] => {
                parse_decimal(secs)?.checked_mul(1000)?.checked_add(parse_decimal(micros)? / 1000)
            }
            _ => None,
        });
        Ok((unix_ms, RoundTrip { sent_at, replied_at: self.leases.now() }))
    }

    /// Asks for the statistics only if the master's settings allow evictions.
    pub async fn read_eviction(&mut self) -> Result<Eviction> {
        let mut info = self.info(b"memory").await?;
        if Eviction::from_info(|name| info_field(&info, name)) != Eviction::Impossible {
            info.extend(self.info(b"stats").await?);
        }
        Ok(Eviction::from_info(|name| info_field(&info, name)))
    }

    /// How many bytes the master can take before it reaches `maxmemory`. `None` without a known limit.
    pub async fn free_memory(&mut self) -> Result<Option<u64>> {
        let info = self.info(b"memory").await?;
        let number = |name| info_field(&info, name).and_then(parse_decimal);
        let limit = number("maxmemory").filter(|limit| *limit > 0);
        Ok(limit.zip(number("used_memory")).map(|(limit, used)| limit.saturating_sub(used)))
    }

    /// A section of `INFO`; empty if the master denies it.
    async fn info(&mut self, section: &[u8]) -> Result<Vec<u8>> {
        match self.call(&[b"INFO", section]).await {
            Ok(Reply::Text(info)) => Ok(info),
            Err(error) if !error.is_permanent_refusal() => Err(error),
            _ => Ok(Vec::new()),
        }
    }

    /// Applies all of `edits` or none. Returns whether they were applied, and the roster as it is afterwards.
    pub async fn update_roster(
        &mut self,
        edits: &[RosterEdit],
        digests: DigestsChange<'_>,
    ) -> Result<(bool, Roster, RoundTrip)> {
        self.select(self.leases.roster_db().get()).await?;
        let digests: [&[u8]; 3] = match digests {
            DigestsChange::None => [b"", b"", b""],
            DigestsChange::Post { node, digests } => [b"post", node.as_bytes(), digests],
            DigestsChange::DeleteAll => [b"delete", b"", b""],
            DigestsChange::NoneIgnoringMaxmemory => [b"exempt", b"", b""],
        };
        let [roster, digests_key] = self.roster_keys.clone();
        let mut command: Vec<&[u8]> = vec![b"EVAL", ROSTER_SCRIPT.as_bytes(), b"2", &roster, &digests_key];
        command.extend(digests);
        command.extend(edits.iter().flat_map(|edit| [&edit.field[..], &edit.expected, &edit.new]));
        let sent_at = self.send(&command);
        let expiry = self.roster_lifetime_ms.filter(|_| !edits.is_empty());
        expiry.inspect(|ms| _ = self.send(&[b"PEXPIRE", &roster, ms.to_string().as_bytes()]));
        let reply = self.receive().await;
        let trip = RoundTrip { sent_at, replied_at: self.leases.now() };
        if expiry.is_some() && !matches!(reply, Err(StoreError::Call(_))) {
            self.receive().await?;
        }
        let reply = reply?;
        let [Reply::Integer(is_applied), fields @ ..] = reply.as_array()? else { return Err(unexpected_reply()) };
        Ok((*is_applied == 1, parse_roster(fields), trip))
    }

    /// Reads the roster without a script, which a pause of writes would block.
    pub async fn read_roster(&mut self) -> Result<Roster> {
        self.read_hash(&self.roster_keys[0].clone()).await
    }

    /// Like [`Self::read_roster`], for the master's rounds for slots.
    pub async fn read_slot_roster(&mut self, steady_slot: Slot) -> Result<Roster> {
        self.read_hash(&companion::slot_roster_keys(steady_slot)[0]).await
    }

    /// Like [`Self::read_roster`], for the register of a cluster's master.
    pub async fn read_register(&mut self, steady_slot: Slot) -> Result<Roster> {
        self.read_hash(&companion::roster_keys(Some(steady_slot))[0]).await
    }

    async fn read_hash(&mut self, key: &[u8]) -> Result<Roster> {
        self.select(self.leases.roster_db().get()).await?;
        Ok(parse_roster(self.call(&[b"HGETALL", key]).await?.as_array()?))
    }

    /// Reads the digests that `node` has published; empty if there are none.
    pub async fn read_digests(&mut self, node: &str) -> Result<Vec<u8>> {
        self.select(self.leases.roster_db().get()).await?;
        let key = self.roster_keys[1].clone();
        Ok(if let Reply::Text(digests) = self.call(&[b"HGET", &key, node.as_bytes()]).await? {
            digests
        } else {
            Vec::new()
        })
    }

    /// Waits until all connected replicas have this connection's last write and everything before it, for at most `limit`.
    pub async fn wait_for_replicas(&mut self, limit: Duration) -> Result<()> {
        let (_, info) = self.identify().await?;
        if let Some(replicas @ 1..) = ReplicationInfo(&info).replicas().map(|list| list.count()) {
            self.call(&[b"WAIT", replicas.to_string().as_bytes(), limit.as_millis().to_string().as_bytes()]).await?;
        }
        Ok(())
    }

    pub(super) async fn select(&mut self, db: Db) -> Result<()> {
        if self.selected_db != db {
            self.call(&[b"SELECT", db.to_string().as_bytes()]).await?;
            self.selected_db = db;
        }
        Ok(())
    }

    async fn call(&mut self, command: &[&[u8]]) -> Result<Reply> {
        self.send(command);
        self.receive().await
    }

    /// Queues the encoded `request`, behind an `ASKING` if this master imports the slots of its keys.
    pub(super) fn send_on_keys(&mut self, request: &[u8]) {
        if self.is_importer {
            self.send(&[b"ASKING"]);
        }
        self.send(&args(request).collect::<Vec<_>>());
    }

    /// Waits for the reply to [`Self::send_on_keys`].
    pub(super) async fn receive_on_keys(&mut self) -> Result<Reply> {
        if self.is_importer
            && let Err(error @ StoreError::Call(_)) = self.receive().await
        {
            return Err(error);
        }
        self.receive().await
    }

    /// Queues `command`, and returns the time.
    fn send(&mut self, command: &[&[u8]]) -> MonotonicTime {
        self.link.send(command, ());
        self.leases.now()
    }

    /// Waits for the next reply. An error reply is returned as `Err`.
    async fn receive(&mut self) -> Result<Reply> {
        let limit = self.links.connector.silence_timeout();
        let event = tokio::time::timeout(limit, self.link.recv()).await.unwrap_or(Err(LinkLost::TimedOut(limit)));
        let WatchEvent::Reply((), Some(raw)) = event.map_err(|lost| CallError::Unavailable(lost.to_string()))? else {
            return Err(unexpected_reply());
        };
        match Reply::parse(&raw).ok_or_else(unexpected_reply)? {
            Reply::Error(line) => Err(StoreError::from_error_line(line)),
            reply => Ok(reply),
        }
    }
}
