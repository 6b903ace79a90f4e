//! Valkey 9.2 keeps `maxclients-reserved` connections for its `priority-subnets`. A relay imitates what it reports, and the server behind
//! the relay refuses connections at the limit that applies to the node.

use std::io;
use std::sync::Mutex;

use lockgate_testkit::relay::{Direction, Filter, Link, Relay, replace_frames};
use lockgate_testkit::{Lockgate, RedisServer, Reply, ServerKind, command};

use super::{CONFIG, FULL, assert_own_work_goes_on};

const MAXCLIENTS: usize = 100;

#[derive(Clone, Copy, Debug)]
struct Reservation {
    reserved: &'static str,
    subnets: &'static str,
    /// The node is in the subnets. One other client is not.
    has_priority: bool,
}

struct ReservationFilter {
    reservation: Reservation,
    incomplete_request: Mutex<Vec<u8>>,
    incomplete_reply: Mutex<Vec<u8>>,
}

impl ReservationFilter {
    fn start_relay(server: &RedisServer, reservation: Reservation) -> Relay {
        Relay::with_filter(&[server.addr()], move || ReservationFilter {
            reservation,
            incomplete_request: Mutex::default(),
            incomplete_reply: Mutex::default(),
        })
    }

    fn rewrite_line(&self, line: &str) -> String {
        let has_priority = self.reservation.has_priority;
        match line.split_once(':') {
            Some(("maxclients", _)) => format!("maxclients:{MAXCLIENTS}"),
            Some(("connected_clients", count)) => {
                let priority_count = if has_priority { count.parse::<usize>().unwrap() - 1 } else { 0 };
                format!("{line}\r\nconnected_priority_clients:{priority_count}")
            }
            _ if has_priority => line.replace(" flags=N ", " flags=H "),
            _ => line.to_owned(),
        }
    }
}

impl Filter for ReservationFilter {
    fn forward_requests(&self, bytes: &mut [u8], link: &Link) -> io::Result<()> {
        let Reservation { reserved, subnets, .. } = self.reservation;
        let requests = replace_frames(&mut self.incomplete_request.lock().unwrap(), bytes, |request| {
            let mut settings = [("maxclients-reserved", reserved), ("priority-subnets", subnets)].into_iter();
            let (name, value) = settings.find(|(name, _)| request == command(&["CONFIG", "GET", name]))?;
            Some(command(&["EVAL", "return ARGV", "0", name, value]))
        });
        link.send(Direction::ToTarget, &requests)
    }

    fn forward_replies(&self, bytes: &mut [u8], link: &Link) -> io::Result<()> {
        let replies = replace_frames(&mut self.incomplete_reply.lock().unwrap(), bytes, |reply| {
            let text = str::from_utf8(reply.strip_prefix(b"$")?).ok()?.split_once("\r\n")?.1.strip_suffix("\r\n")?;
            let text = Vec::from_iter(text.split("\r\n").map(|line| self.rewrite_line(line))).join("\r\n");
            Some(format!("${}\r\n{text}\r\n", text.len()).into_bytes())
        });
        link.send(Direction::FromTarget, &replies)
    }
}

#[test]
fn subscribers_leave_a_reserve_of_the_connections_that_the_node_can_get() {
    for (reservation, limit) in [
        (Reservation { reserved: "20", subnets: "10.0.0.0/8", has_priority: false }, 80),
        (Reservation { reserved: "20", subnets: "", has_priority: false }, MAXCLIENTS),
        (Reservation { reserved: "99", subnets: "127.0.0.1/32", has_priority: true }, MAXCLIENTS),
    ] {
        let server = RedisServer::start_with(ServerKind::Redis70, &["--maxclients", &limit.to_string()]);
        let relay = ReservationFilter::start_relay(&server, reservation);
        let node = Lockgate::serve(&["--upstream", &relay.url()], Some(CONFIG));
        let subscribe = |_| {
            let mut client = node.wire();
            let reply = client.run("SUBSCRIBE news");
            assert!(reply.is_error(FULL) || reply.items()[2] == Reply::Int(1), "{reply:?}");
            (!reply.is_error(FULL)).then_some(client)
        };
        let subscribers = Vec::from_iter((0..MAXCLIENTS).filter_map(subscribe));
        // The reserve is 16, and the node has links of its own.
        assert!((limit - 32..=limit - 16).contains(&subscribers.len()), "{reservation:?}: {}", subscribers.len());
        assert_own_work_goes_on(&node);
    }
}
