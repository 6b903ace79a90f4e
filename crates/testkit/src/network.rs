//! Simulates two hosts with network namespaces and a veth link that can be taken down. A test that uses them re-executes itself under
//! `unshare`.

use nix::sched::{CloneFlags, unshare};
use std::process::{Command, Stdio};

const IN_NAMESPACE_ENV: &str = "LOCKGATE_TEST_INSIDE_NETWORK";
/// The address of the local host.
pub const LOCAL_IP: &str = "10.77.0.1";
/// The address of the remote host.
pub const REMOTE_IP: &str = "10.77.0.2";

/// Runs the closure in a child process with its own network namespace. `test` is the calling test's name, without its module.
pub fn run_in_namespace(test: &str, scenario: impl FnOnce()) {
    if std::env::var_os(IN_NAMESPACE_ENV).is_some() {
        ip("link set lo up");
        return scenario();
    }
    let mut unshare = Command::new("unshare");
    if !nix::unistd::geteuid().is_root() {
        unshare.arg("--map-root-user");
    }
    unshare.arg("--net");
    let test_binary = std::env::current_exe().unwrap();
    let output = unshare
        .arg(test_binary)
        .args([test, "--nocapture"])
        .env(IN_NAMESPACE_ENV, "1")
        .stderr(Stdio::inherit())
        .output()
        .unwrap();
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(report.contains("ok. 1 passed"), "{test} failed in its network, see above\n{report}");
}

/// Runs the closure on a thread in the remote host's namespace, with that end of the link up.
pub fn spawn_on_remote_host<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> std::thread::JoinHandle<T> {
    std::thread::spawn(move || {
        unshare(CloneFlags::CLONE_NEWNET).expect("a namespace inside one's own is allowed");
        ip("link set lo up");
        ip(&format!("link add cable type veth peer name cable netns {}", std::process::id()));
        ip(&format!("addr add {REMOTE_IP}/24 dev cable"));
        ip("link set cable up");
        work()
    })
}

/// Waits for the veth link to appear, and brings up its local end.
pub fn bring_link_up() {
    super::eventually("the cable is there", || {
        let shown =
            Command::new("ip").args(["link", "show", "cable"]).stderr(Stdio::null()).stdout(Stdio::null()).status();
        shown.is_ok_and(|status| status.success()).then_some(())
    });
    ip(&format!("addr add {LOCAL_IP}/24 dev cable"));
    ip("link set cable up");
}

/// Restores the link after it was taken down. TCP then retransmits what was sent meanwhile.
pub fn restore_link() {
    ip("link set cable up");
}

/// Takes the link down, which drops all packets without notifying either peer.
pub fn take_link_down() {
    ip("link set cable down");
}

#[track_caller]
fn ip(args: &str) {
    let status = Command::new("ip").args(args.split(' ')).status().expect("ip is installed");
    assert!(status.success(), "ip {args}");
}
