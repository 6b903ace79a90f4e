//! Each client works in cluster mode with the permissions that the production guide gives to `app`.

use super::driver::{Drivers, Session};
use super::entry::Entry;
use super::table::{Outcome, Setup, setups};
use lockgate_testkit::upstream::{Upstream, UpstreamKind};
use lockgate_testkit::{Lockgate, Reply, tools};

/// The drivers send no password, so the user `default` gets the rules of `app`, and the one that the guide adds for rueidis.
fn restrict_default_user(upstream: &Upstream) {
    let guide = std::fs::read_to_string(tools::source_dir().join("docs/deploy/production.md")).unwrap();
    let rules = guide.lines().find_map(|line| line.strip_prefix("user app on >change-me-app ")).unwrap();
    for master in upstream.masters() {
        let mut wire = master.wire();
        for user in ["gate on >pw ~* &* +@all".to_owned(), format!("default reset on nopass {rules} +client|tracking")]
        {
            assert_eq!(wire.run(&format!("ACL SETUSER {user}")), Reply::Simple("OK".into()));
        }
    }
}

fn use_locks(session: &Session, Setup { client, mode }: Setup, node: &Lockgate) -> Result<(), String> {
    let key = format!("lock:{client}:{mode}");
    session.expect(&format!("connect {client} {mode} mymaster {}", node.addr()), "OK")?;
    session.call(&format!("acquire {key} ann"))?;
    session.expect(&format!("release {key} ann"), "1")?;
    session.expect(&format!("lock {key} the-token-of-the-holder"), "true")?;
    session.expect(&format!("unlock {key} the-token-of-the-holder"), "true")
}

pub fn check_clients() {
    let deployments = [UpstreamKind::OneServer, UpstreamKind::Cluster].map(|topology| {
        let upstream = Upstream::start(topology);
        restrict_default_user(&upstream);
        (Lockgate::serve(&["--upstream", &upstream.url().replace("://", "://gate:pw@")], None), upstream)
    });
    let drivers = Drivers::start();
    let mut failures = Vec::new();
    for (node, upstream) in &deployments {
        let topology = upstream.kind();
        let works = |setup: &Setup| setup.outcome(topology, Entry::Direct) == Outcome::Works;
        // The guide says that Redisson needs more.
        let is_covered =
            |setup: &Setup| setup.mode.starts_with("cluster") && setup.client != "Redisson" && works(setup);
        for setup in setups().filter(is_covered) {
            if let Err(error) = use_locks(&drivers.of(setup).session(), setup, node) {
                failures.push(format!("{} {} on {topology:?}: {error}", setup.client, setup.mode));
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
