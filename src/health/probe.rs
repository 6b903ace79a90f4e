//! Probes each master of a cluster or a quorum over a dedicated connection. A single master needs no probe: the watch link covers it.

use std::collections::HashMap;
use std::convert::Infallible;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::masters::{LockSharing, MasterList, ProbedMasters};
use super::{Health, HealthLimits, newest_slow};
use crate::domain::{Moment, Resp};
use crate::observe::fault::kept_up;
use crate::protocol::frame::{Value, decode};
use crate::upstream::dial::{DialError, DialTerms, Greet, Identity, LinkKey, dial, is_busy};
use crate::upstream::links::LinkSettings;
use crate::upstream::misfit::Misfit;
use crate::upstream::servers::{Server, Servers};
use crate::upstream::topology::Topology;
use crate::upstream::url::{Address, Endpoint};
use crate::upstream::watch::{Heard, WatchLink};

/// The longest time between two probes of a master; a shorter `health.check_interval` lowers it.
const PROBE_EVERY_MAX: Duration = Duration::from_secs(3);
/// The shortest time between two probes, however often health is requested.
const PROBE_EVERY_MIN: Duration = Duration::from_millis(100);
/// The longest pause before a reconnect.
const RECONNECT_MAX: Duration = Duration::from_secs(1);

/// What the probes of all masters share.
pub struct Prober {
    /// Thresholds and the interval.
    pub limits: HealthLimits,
    /// How to connect.
    pub settings: LinkSettings,
    /// The circuit breakers, which the probes feed.
    pub servers: Servers,
    /// The clock that reports use.
    pub now: Box<dyn Fn() -> Moment>,
}

/// The record of each master and the task that fills it. Dropping the `JoinSet` stops the task.
type RunningProbes = HashMap<Address, (Arc<Health>, JoinSet<()>)>;

impl Prober {
    /// Keeps `probed` up to date as the masters of `topology` change. Runs in a `LocalSet` until dropped.
    pub async fn run(self: Rc<Self>, topology: &Topology, probed: &ProbedMasters) {
        let mut running = RunningProbes::new();
        if let Some(cluster) = topology.cluster() {
            let mut maps = cluster.map();
            loop {
                let map = maps.borrow_and_update().clone();
                let at = |address: &Address| Endpoint { address: address.clone(), ..topology.endpoint().clone() };
                let masters: Vec<Endpoint> = map.masters.iter().map(|master| at(&master.address)).collect();
                let sharing = LockSharing::Cluster { serves_all_slots: map.is_whole() };
                probed.set(self.follow(&mut running, sharing, &masters));
                if maps.changed().await.is_err() {
                    break;
                }
            }
        } else if !topology.others().is_empty() {
            let masters = [std::slice::from_ref(topology.endpoint()), topology.others()].concat();
            probed.set(self.follow(&mut running, LockSharing::Quorum, &masters));
        }
        std::future::pending().await
    }

    /// Starts probes for new masters and stops those of former ones.
    fn follow(self: &Rc<Self>, running: &mut RunningProbes, sharing: LockSharing, masters: &[Endpoint]) -> MasterList {
        running.retain(|address, _| masters.iter().any(|master| master.address == *address));
        for endpoint in masters {
            running.entry(endpoint.address.clone()).or_insert_with(|| {
                let health = Arc::new(Health::new(self.limits.clone()));
                let probe = MasterProbe {
                    prober: self.clone(),
                    endpoint: endpoint.clone(),
                    server: self.servers.at(&endpoint.address),
                    health: health.clone(),
                    is_in_cluster: sharing != LockSharing::Quorum,
                };
                let mut task = JoinSet::new();
                task.spawn_local(kept_up("probing a master", async move || probe.run().await));
                (health, task)
            });
        }
        let mut masters: Vec<_> =
            running.iter().map(|(address, (health, _))| (address.to_string(), health.clone())).collect();
        masters.sort_by(|one, other| one.0.cmp(&other.0));
        MasterList { sharing, masters }
    }
}

struct MasterProbe {
    prober: Rc<Prober>,
    endpoint: Endpoint,
    server: Arc<Server>,
    health: Arc<Health>,
    is_in_cluster: bool,
}

impl MasterProbe {
    async fn run(&self) {
        loop {
            let Err(why) = self.probe_until_lost().await;
            self.health.set_unusable(None);
            self.health.failed(&why, self.now());
            sleep(self.interval().min(RECONNECT_MAX)).await;
        }
    }

    async fn probe_until_lost(&self) -> Result<Infallible, String> {
        let mut link = self.connect().await?;
        self.call(&mut link, &[b"CLIENT", b"SETNAME", b"lockgate-health"]).await?;
        if !self.is_in_cluster {
            self.observe_run(&mut link).await?;
        }
        let mut reads_cluster_state = self.is_in_cluster;
        loop {
            // HELLO needs no permission and reports the role.
            let mut problem = role_problem(&self.round_trip(&mut link).await?);
            if reads_cluster_state {
                let state = self.call(&mut link, &[b"CLUSTER", b"INFO"]).await?;
                // Every denial adds to the server's ACL LOG.
                reads_cluster_state = !state.starts_with(b"-NOPERM");
                problem = problem.or_else(|| cluster_problem(&state));
            }
            self.health.set_unusable(problem);
            self.health.is_there();
            self.read_details(&mut link).await?;
            sleep(PROBE_EVERY_MIN).await;
            tokio::select! {
                biased;
                () = sleep(self.interval().saturating_sub(PROBE_EVERY_MIN)) => {}
                () = self.health.wanted() => {}
                // Detects a closed connection at once.
                heard = link.hear() => drop(heard?),
            }
        }
    }

    /// Lets a quorum's restart guard count from now, even if no lock is requested for a long time.
    async fn observe_run(&self, link: &mut WatchLink<()>) -> Result<(), String> {
        let info = self.call(link, &[b"INFO", b"server"]).await?;
        if let Some(run_id) = info.split(|byte| *byte == b'\n').find_map(|line| line.strip_prefix(b"run_id:")) {
            self.server.observe_run(run_id.trim_ascii());
        }
        Ok(())
    }

    async fn connect(&self) -> Result<WatchLink<()>, String> {
        let LinkSettings { connector, connect_timeout, reply_timeout, keepalive, .. } = &self.prober.settings;
        let key = LinkKey { identity: Identity::Service, db: 0, resp: Resp::V3 };
        let answer = *connect_timeout + *reply_timeout;
        let terms = DialTerms { connect: *connect_timeout, answer, masters_only: false };
        match dial(&self.endpoint, &key, Greet::Barely, connector, terms, *keepalive).await {
            Ok(dialled) => Ok(WatchLink::new(dialled)),
            Err(DialError::Unreachable(why)) => {
                self.server.fails(&why);
                Err(why.to_string())
            }
            Err(DialError::Refused(line)) => Err(match Misfit::of_refusal(&self.endpoint, &line) {
                Some(misfit) => misfit.to_string(),
                None => DialError::Refused(line).to_string(),
            }),
        }
    }

    async fn round_trip(&self, link: &mut WatchLink<()>) -> Result<Vec<u8>, String> {
        let sent = self.now();
        self.health.asks(sent);
        let reply = self.call(link, &[b"HELLO"]).await?;
        let now = self.now();
        self.health.answered(sent, now);
        self.server.answers();
        self.server.took(Duration::from_micros(now.since_us(sent)));
        Ok(reply)
    }

    async fn read_details(&self, link: &mut WatchLink<()>) -> Result<(), String> {
        let Some(questions) = self.health.questions(self.now()) else { return Ok(()) };
        if questions.slow {
            let reply = self.call(link, &[b"SLOWLOG", b"GET", b"1"]).await?;
            if !is_busy(&reply) {
                self.health.told_slow(newest_slow(decode(&reply).ok().as_ref()), self.now());
            }
        }
        if questions.info {
            let reply = self.call(link, &[b"INFO"]).await?;
            if !is_busy(&reply) {
                self.health.told(decode(&reply).ok().as_ref().and_then(Value::as_str), self.now());
            }
        }
        Ok(())
    }

    async fn call(&self, link: &mut WatchLink<()>, command: &[&[u8]]) -> Result<Vec<u8>, String> {
        link.send(command, ());
        let limit = match self.server.patience(self.prober.settings.reply_timeout) {
            Duration::ZERO => self.prober.settings.connect_timeout,
            patience => patience,
        };
        match timeout(limit, link.hear()).await.map_err(|_| format!("no reply within {limit:?}"))?? {
            Heard::Reply((), Some(reply)) => Ok(reply),
            _ => Err("unexpected reply to a health probe".to_owned()),
        }
    }

    fn interval(&self) -> Duration {
        Duration::from_millis(self.prober.limits.check_interval_ms).clamp(PROBE_EVERY_MIN, PROBE_EVERY_MAX)
    }

    fn now(&self) -> Moment {
        (self.prober.now)()
    }
}

fn role_problem(hello: &[u8]) -> Option<&'static str> {
    let role = decode(hello).ok()?.get("role")?.as_str()?;
    (role != "master").then_some("the server is a replica and accepts no writes")
}

fn cluster_problem(info: &[u8]) -> Option<&'static str> {
    memchr::memmem::find(info, b"cluster_state:fail").map(|_| "the cluster is down (cluster_state:fail)")
}
