//! Tests of `ServerLinks` against a simulated server.

use crate::redis::address::SINGLE_SERVER;
use crate::redis::net::{self, Network};
use lockgate_upstream::link::{ReplyLoss, ReplySink};
use lockgate_upstream::router::{Router, RouterContext};
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use lockgate_config::url::{Address, Endpoint};
use lockgate_upstream::connect::{ConnectError, Connector};
use lockgate_upstream::links::*;

/// Demotes the server while it receives the first reply, as a cluster redirect can.
struct DemotingSink {
    links: Rc<ServerLinks>,
    reply_count: Rc<Cell<u32>>,
}

impl ReplySink for DemotingSink {
    fn deliver(&self, _: &[u8], completed: u32) {
        if self.reply_count.get() == 0 {
            self.links.failover.mark_former_master();
        }
        self.reply_count.set(self.reply_count.get() + completed);
    }
    fn flush(&self) {}
    fn on_replies_lost(&self, replies: u32, _: bool, why: &ReplyLoss) {
        panic!("{replies} replies are lost: {why:?}");
    }
}

/// A reply can trigger the demotion while its link is still delivering.
#[test]
fn link_delivers_all_replies_when_a_reply_demotes_its_server() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    let tasks = Rc::new(tokio::task::LocalSet::new());
    tasks.block_on(&runtime, async {
        Network::install(&tasks, 1, 1_763_740_000_000_000);
        let connector = Connector::new(|_| net::connect(0, SINGLE_SERVER));
        let settings = LinkSettings { connector, ..LinkSettings::for_one_off_requests(Duration::from_secs(1)) };
        let endpoint = Endpoint::from_address(Address::Tcp { host: "upstream".into(), port: 6379 });
        let links = Router::for_single_server(RouterContext::for_single_server(endpoint, settings)).master();
        let pool = links.service_user_pool(0);
        let link = links.shared.pick_link(&pool).unwrap_or_else(|_| panic!("the upstream must be available"));
        let reply_count = Rc::new(Cell::new(0));
        let sink: Rc<dyn ReplySink> = Rc::new(DemotingSink { links: links.clone(), reply_count: reply_count.clone() });
        link.send(&b"*1\r\n$4\r\nPING\r\n".repeat(3), &sink, 3);
        tokio::time::sleep(Duration::from_millis(100)).await;
        assert_eq!(reply_count.get(), 3);
    });
    Network::uninstall();
}

#[test]
fn connect_aborted_by_a_failover_does_not_mark_the_server_down() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    tokio::task::LocalSet::new().block_on(&runtime, async {
        let connector = Connector::new(|_| std::future::pending());
        let settings = LinkSettings { connector, ..LinkSettings::for_one_off_requests(Duration::from_secs(1)) };
        let endpoint = Endpoint::from_address(Address::Tcp { host: "upstream".into(), port: 6379 });
        let links = Router::for_single_server(RouterContext::for_single_server(endpoint, settings)).master();
        let (connected, ()) =
            tokio::join!(biased; links.connect_watch_link::<()>(), async { links.failover.mark_former_master() });
        assert!(matches!(connected, Err(ConnectError::Unreachable(why)) if &*why == MASTER_CHANGED_MESSAGE));
        links.failover.mark_current_master();
        assert!(links.is_available());
    });
}
