//! Another worker can publish a cluster's new master between a lock script's admission and its sending. No client can time that, so these
//! tests drive one worker's router.

use std::sync::Arc;
use std::time::Duration;

use lockgate_config::url::{Address, Endpoint};
use lockgate_testkit::{RedisServer, Reply, TIMEOUT, command};
use lockgate_upstream::call::caller::LinkCaller;
use lockgate_upstream::call::{Admission, CallError};
use lockgate_upstream::cluster::map::{ClusterView, SlotMap};
use lockgate_upstream::cluster::state::ClusterState;
use lockgate_upstream::epoch::{Epoch, EpochGate};
use lockgate_upstream::links::LinkSettings;
use lockgate_upstream::router::{Router, RouterContext};

const KEY: &str = "job";
/// Long enough for a command that is not held back to be answered.
const HELD_BACK: Duration = Duration::from_millis(200);

struct Worker {
    caller: LinkCaller,
    gate: Arc<EpochGate>,
    cluster: Arc<ClusterState>,
}

fn address_of(server: &RedisServer) -> Address {
    Address::Tcp { host: "127.0.0.1".into(), port: server.port() }
}

impl Worker {
    fn start(master: &RedisServer) -> Self {
        let gate = Arc::<EpochGate>::default();
        let cluster = Arc::<ClusterState>::default();
        let endpoint = Endpoint::from_address(address_of(master));
        let context = RouterContext {
            cluster: Some(cluster.clone()),
            epoch_gate: Some(gate.clone()),
            ..RouterContext::for_single_server(endpoint, LinkSettings::for_one_off_requests(TIMEOUT))
        };
        gate.request_opening();
        let worker = Worker { caller: Router::for_single_server(context).service_caller(0), gate, cluster };
        worker.publish_master(master);
        worker
    }

    fn publish_master(&self, master: &RedisServer) {
        let line = format!("n{} {}@1 master - 0 0 1 connected 0-16383", master.port(), master.addr());
        let view = ClusterView::parse(&line, &address_of(master), Default::default());
        self.cluster.set_slot_map(SlotMap::from_views(&[view]).into());
    }

    /// Opens the epoch of the present master, and returns it with a caller that it has admitted.
    async fn admit(&self) -> (LinkCaller, Arc<Epoch>) {
        let caller = self.caller.pin_to_link();
        caller.identify_master(KEY.as_bytes()).await.unwrap();
        let Admission::Epoch(epoch) = caller.admission(KEY.as_bytes()) else { panic!("the master is unidentified") };
        self.gate.open(&epoch, None);
        (caller, epoch.into_epoch())
    }
}

/// Runs `test` with a caller and the epoch that has admitted it, after the map has changed. Returns how often it has written to the new master.
fn writes_after_map_change(test: impl AsyncFnOnce(Worker, LinkCaller, Arc<Epoch>)) -> i64 {
    let old = RedisServer::start();
    let new = RedisServer::start();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    tokio::task::LocalSet::new().block_on(&runtime, async {
        let worker = Worker::start(&old);
        let (caller, epoch) = worker.admit().await;
        worker.publish_master(&new);
        test(worker, caller, epoch).await;
    });
    assert_eq!(old.wire().run("DBSIZE"), Reply::Int(0));
    new.wire().run(&format!("INCRBY {KEY} 0")).int()
}

fn write(caller: &LinkCaller) -> impl Future<Output = Result<Vec<u8>, CallError>> {
    caller.call(command(&["INCR", KEY]))
}

#[test]
fn an_admitted_command_does_not_reach_a_master_that_has_not_recovered() {
    let writes = writes_after_map_change(async |worker, caller, epoch| {
        assert!(caller.pin_to_link_for_key(KEY.as_bytes()).is_none(), "Redis 6.2 would get it in a transaction");
        let reply = write(&caller);
        worker.gate.leave(&epoch);
        assert!(matches!(reply.await, Err(CallError::Unavailable(_))));
    });
    assert_eq!(writes, 0);
}

#[test]
fn a_command_from_before_a_failover_is_not_sent_after_the_recovery() {
    let writes = writes_after_map_change(async |worker, caller, epoch| {
        worker.gate.leave(&epoch);
        worker.admit().await;
        assert!(matches!(write(&caller).await, Err(CallError::Unavailable(_))));
    });
    assert_eq!(writes, 0);
}

#[test]
fn a_command_follows_a_moved_slot_once_its_new_master_is_open() {
    let writes = writes_after_map_change(async |worker, caller, _| {
        let mut reply = std::pin::pin!(write(&caller));
        assert!(tokio::time::timeout(HELD_BACK, &mut reply).await.is_err());
        worker.admit().await;
        assert_eq!(reply.await.unwrap(), b":1\r\n");
    });
    assert_eq!(writes, 1);
}
