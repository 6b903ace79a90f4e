//! Tests of `Links` against a simulated server.

use super::super::link::{Loss, Sink};
use super::super::router::{Common, links_to};
use super::super::simulated::net::{self, Net};
use super::*;

/// Demotes the server while it receives the first reply, as a cluster redirect can.
struct Informed {
    links: Rc<Links>,
    heard: Rc<Cell<u32>>,
}

impl Sink for Informed {
    fn deliver(&self, _: &[u8], ended: u32) {
        if self.heard.get() == 0 {
            self.links.is_master_no_more();
        }
        self.heard.set(self.heard.get() + ended);
    }
    fn flush(&self) {}
    fn lost(&self, replies: u32, _: bool, why: &Loss) {
        panic!("{replies} replies are lost: {why:?}");
    }
}

/// A reply can trigger the demotion while its link is still delivering.
#[test]
fn a_link_delivers_to_the_end_though_its_reply_says_that_its_server_is_the_master_no_more() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    let tasks = Rc::new(tokio::task::LocalSet::new());
    tasks.block_on(&runtime, async {
        Net::install(&tasks, 1, 1_763_740_000_000_000);
        let connector = Connector::new(|_| net::dial(0));
        let settings = LinkSettings { connector, ..LinkSettings::for_questions(Duration::from_secs(1)) };
        let endpoint = Endpoint::at(Address::Tcp { host: "upstream".into(), port: 6379 });
        let links = links_to(&Common::of_one(endpoint.clone(), settings), endpoint, Leads::ToServer);
        let pool = links.service_pool(0);
        let link = links.pick(&pool).unwrap_or_else(|_| panic!("the upstream must be available"));
        let heard = Rc::new(Cell::new(0));
        let sink: Rc<dyn Sink> = Rc::new(Informed { links: links.clone(), heard: heard.clone() });
        link.send(&b"*1\r\n$4\r\nPING\r\n".repeat(3), &sink, 3);
        tokio::time::sleep(Duration::from_millis(100)).await;
        assert_eq!(heard.get(), 3);
    });
    Net::remove();
}

#[test]
fn a_dial_that_a_failover_aborts_does_not_mark_the_server_as_down() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    tokio::task::LocalSet::new().block_on(&runtime, async {
        let connector = Connector::new(|_| std::future::pending());
        let settings = LinkSettings { connector, ..LinkSettings::for_questions(Duration::from_secs(1)) };
        let endpoint = Endpoint::at(Address::Tcp { host: "upstream".into(), port: 6379 });
        let links = links_to(&Common::of_one(endpoint.clone(), settings), endpoint, Leads::ToServer);
        let (dialled, ()) = tokio::join!(biased; links.dial_watch(), async { links.is_master_no_more() });
        assert!(matches!(dialled, Err(DialError::Unreachable(why)) if &*why == FORMER));
        links.is_master_now();
        assert!(links.is_there());
    });
}
