//! A client mode that works with a release also works with today's build.

use super::application::{Application, Target};
use super::deployment::{Deployment, Entry, NodeSettings};
use super::driver::Drivers;
use super::table::{Setup, setups};
use crate::reclaim::upstream::{Topology, Upstream};
use lockgate_testkit::tools;
use std::path::PathBuf;
use std::process::Command;

/// The binaries that `scripts/build-released.sh` has built.
fn released_binaries() -> Vec<PathBuf> {
    let folder = std::env::var_os("LOCKGATE_RELEASED").unwrap_or("target/released".into());
    let releases =
        std::fs::read_dir(tools::source_dir().join(folder)).expect("`make test-release` builds the releases");
    releases.map(|release| release.unwrap().path().join("target/debug/lockgate")).filter(|path| path.exists()).collect()
}

/// The first release knows neither `[failover]` nor `--fair`.
fn released_settings(binary: PathBuf, url: &str) -> NodeSettings {
    let help = Command::new(&binary).arg("--help").output().unwrap().stdout;
    let arguments = match String::from_utf8_lossy(&help).contains("--fair") {
        true => NodeSettings::today(url).arguments,
        false => vec!["--upstream".into(), url.into()],
    };
    NodeSettings { binary, arguments, config: String::new() }
}

/// The result of connecting and one round for each of `setups`.
fn try_setups(
    drivers: &Drivers,
    settings: NodeSettings,
    setups: &[Setup],
    has_cluster: bool,
    attempts: usize,
) -> Vec<Result<(), String>> {
    let deployment = Deployment::start(settings, Entry::Direct);
    let target =
        Target { addresses: deployment.client_addresses(), master_name: "mymaster", is_lockgate: true, has_cluster };
    let applications: Vec<Application> =
        setups.iter().map(|setup| Application::new(*setup, target.clone(), drivers.of(*setup))).collect();
    let results = std::thread::scope(|scope| {
        let threads: Vec<_> =
            applications.iter().map(|application| scope.spawn(move || application.try_round(attempts))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    });
    deployment.nodes[0].wire().run("FLUSHALL");
    results
}

pub fn check_releases(topology: Topology) {
    let upstream = Upstream::start(topology);
    let url = if topology == Topology::Single { upstream.master().url() } else { upstream.url(0) };
    let (all, has_cluster): (Vec<Setup>, _) = (setups().collect(), topology == Topology::Cluster);
    let mut working = vec![false; all.len()];
    for binary in released_binaries() {
        let settings = released_settings(binary, &url);
        let results = try_setups(&Drivers::start(), settings, &all, has_cluster, 2);
        working.iter_mut().zip(results).for_each(|(works, result)| *works |= result.is_ok());
    }
    let expected: Vec<Setup> =
        all.into_iter().zip(working).filter_map(|(setup, works)| works.then_some(setup)).collect();
    assert!(!expected.is_empty(), "no client works with any release");
    // A node cannot tell rueidis with several addresses from rueidis with one, so the former needs a setting.
    let needs_setting = |setup: &Setup| setup.client == "rueidis" && setup.mode == "cluster";
    let (with_setting, others): (Vec<Setup>, _) = expected.into_iter().partition(needs_setting);
    let drivers = Drivers::start();
    for (setups, setting) in [(others, ""), (with_setting, "\nnodes.always_slot_map = true")] {
        let mut settings = NodeSettings::today(&url);
        settings.config += setting;
        for (setup, result) in setups.iter().zip(try_setups(&drivers, settings, &setups, has_cluster, 20)) {
            assert_eq!(result, Ok(()), "{} in {} mode works with a release", setup.client, setup.mode);
        }
    }
}
