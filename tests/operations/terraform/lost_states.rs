//! A state that exists never gets 404, whatever happens to its folder or to the upstream.

use std::fs;
use std::path::Path;

use lockgate_testkit::{Admin, Cluster, Lockgate, RedisServer, ServerKind, eventually};
use serde_json::json;

use super::{TOKEN, start_node_at};

const UNKNOWN_FOLDER: &str = "mount or restore that folder";
const MISSING_FILE: &str = "restore the file";
const OLDER_FILE: &str = "restore the newer file";

struct Node {
    lockgate: Lockgate,
    admin: Admin,
}

impl Node {
    fn start(upstream: &str, states: &Path) -> Node {
        let lockgate = start_node_at(upstream, &format!("state_dir = {states:?}\n[links]\nhold = '100ms'"));
        Node { admin: Admin::of(&lockgate), lockgate }
    }

    fn ask(&self, method: &str, name: &str, body: &str) -> (u16, String) {
        let response = self.admin.ask_with(method, &format!("/api/terraform-state/{name}"), &TOKEN, body);
        (response.status, response.body)
    }

    /// Writes as a Terraform run does.
    #[track_caller]
    fn write(&self, name: &str, serial: u64) {
        let info = r#"{"ID":"run"}"#;
        assert_eq!(self.ask("LOCK", name, info), (200, String::new()));
        assert_eq!(self.ask("POST", &format!("{name}?ID=run"), &state(serial)), (200, String::new()));
        assert_eq!(self.ask("UNLOCK", name, info), (200, String::new()));
    }

    #[track_caller]
    fn delete(&self, name: &str) {
        assert_eq!(self.ask("DELETE", name, ""), (200, String::new()));
    }

    #[track_caller]
    fn assert_serves(&self, name: &str, serial: u64) {
        assert_eq!(self.ask("GET", name, ""), (200, state(serial)));
    }

    #[track_caller]
    fn assert_new(&self, name: &str) {
        let (status, body) = self.ask("GET", name, "");
        assert_eq!(status, 404, "{body}");
    }

    #[track_caller]
    fn assert_refuses(&self, name: &str, advice: &str) {
        for (method, body, expected) in [("LOCK", r#"{"ID":"run"}"#, 409), ("GET", "", 500), ("POST", "{}", 500)] {
            let (status, body) = self.ask(method, name, body);
            assert!(status == expected && body.contains(advice), "{method} {name}: {status} {body}");
        }
        self.lockgate.await_log(advice);
    }
}

fn state(serial: u64) -> String {
    json!({ "version": 4, "lineage": "one", "serial": serial }).to_string()
}

fn await_recorded(server: &RedisServer, name: &str) {
    let command = format!("HEXISTS lockgate:terraform {name}");
    eventually("the upstream has the state's entry", || (server.wire().run(&command).int() == 1).then_some(()));
}

#[test]
fn a_folder_that_vanishes_is_refused_until_it_is_back() {
    let server = RedisServer::start();
    let folder = tempfile::tempdir().unwrap();
    let states = folder.path().join("states");
    let moved = folder.path().join("moved");
    let node = Node::start(&server.url(), &states);
    node.assert_new("prod");
    node.write("prod", 1);
    fs::rename(&states, &moved).unwrap();
    node.assert_refuses("prod", UNKNOWN_FOLDER);
    assert!(!states.exists());
    drop(node);

    fs::create_dir_all(states.join("lost+found")).unwrap();
    let node = Node::start(&server.url(), &states);
    node.assert_refuses("prod", UNKNOWN_FOLDER);
    node.assert_refuses("new", UNKNOWN_FOLDER);
    assert_eq!(node.ask("DELETE", "prod", "").0, 500);
    fs::remove_dir(states.join("lost+found")).unwrap();
    fs::rename(&moved, &states).expect("nothing was written into the empty folder");
    node.assert_serves("prod", 1);
    node.assert_new("new");
    node.write("new", 1);
}

#[test]
fn a_second_node_needs_the_same_folder() {
    let server = RedisServer::start();
    let shared = tempfile::tempdir().unwrap();
    let own = tempfile::tempdir().unwrap();
    let [first, second, apart] = [&shared, &shared, &own].map(|folder| Node::start(&server.url(), folder.path()));
    first.write("prod", 1);
    second.write("prod", 2);
    first.assert_serves("prod", 2);
    apart.assert_refuses("prod", UNKNOWN_FOLDER);
    second.delete("prod");
    first.assert_new("prod");
    let without_folder = start_node_at(&server.url(), "");
    assert_eq!(Admin::of(&without_folder).ask_with("GET", super::STATE, &TOKEN, "").status, 500);
}

#[test]
fn a_lost_file_is_refused_until_it_is_deleted() {
    let server = RedisServer::start();
    let folder = tempfile::tempdir().unwrap();
    let node = Node::start(&server.url(), folder.path());
    ["prod", "empty", "other"].into_iter().for_each(|name| node.write(name, 1));
    drop(node);
    fs::remove_file(folder.path().join("prod.tfstate")).unwrap();
    fs::write(folder.path().join("empty.tfstate"), "").unwrap();
    server.wire().run("DEL lockgate:terraform");
    let node = Node::start(&server.url(), folder.path());
    for name in ["prod", "empty"] {
        node.assert_refuses(name, MISSING_FILE);
        node.delete(name);
        node.assert_new(name);
        node.write(name, 1);
    }
    node.assert_serves("other", 1);
}

#[test]
fn a_folder_that_is_lost_for_good_can_be_replaced() {
    let server = RedisServer::start();
    let lost = tempfile::tempdir().unwrap();
    let new = tempfile::tempdir().unwrap();
    Node::start(&server.url(), lost.path()).write("prod", 1);
    fs::write(new.path().join(".lockgate"), "").unwrap();
    let node = Node::start(&server.url(), new.path());
    node.write("new", 1);
    node.assert_refuses("prod", MISSING_FILE);
    node.delete("prod");
    node.assert_new("prod");
}

#[test]
fn folders_of_earlier_versions_open_whole() {
    let server = RedisServer::start();
    let folders = [(); 2].map(|()| tempfile::tempdir().unwrap());
    for (folder, name, serial) in [(0, "a", 1), (0, "both", 7), (1, "b", 1), (1, "both", 3)] {
        fs::write(folders[folder].path().join(format!("{name}.tfstate")), state(serial)).unwrap();
    }
    let [first, second] = [0, 1].map(|at| Node::start(&server.url(), folders[at].path()));
    await_recorded(&server, "a");
    await_recorded(&server, "b");
    first.assert_refuses("b", MISSING_FILE);
    second.assert_refuses("a", MISSING_FILE);
    for (node, name, serial) in [(&first, "a", 1), (&first, "both", 7), (&second, "b", 1), (&second, "both", 3)] {
        node.assert_serves(name, serial);
    }
    second.assert_new("new");
    second.write("new", 1);
    first.write("both", 8);
    second.assert_refuses("both", OLDER_FILE);
    // An earlier version that shares the folder writes only the file.
    fs::write(folders[0].path().join("both.tfstate"), state(9)).unwrap();
    first.assert_serves("both", 9);
}

#[test]
fn a_copy_is_served_unless_it_is_outdated() {
    let server = RedisServer::start();
    let old = tempfile::tempdir().unwrap();
    let new = tempfile::tempdir().unwrap();
    let node = Node::start(&server.url(), old.path());
    ["same", "changed", "deleted"].into_iter().for_each(|name| node.write(name, 1));
    for file in [".lockgate", "same.tfstate", "changed.tfstate", "deleted.tfstate"] {
        fs::copy(old.path().join(file), new.path().join(file)).unwrap();
    }
    node.write("changed", 2);
    node.write("created", 1);
    node.delete("deleted");
    drop(node);

    let node = Node::start(&server.url(), new.path());
    node.assert_serves("same", 1);
    node.assert_serves("deleted", 1);
    node.assert_refuses("created", MISSING_FILE);
    node.assert_refuses("changed", OLDER_FILE);
    assert_eq!(node.ask("DELETE", "changed", "").0, 500, "it may be the only copy");
    let file = new.path().join("changed.tfstate");
    let aside = new.path().join("aside");
    fs::rename(&file, &aside).unwrap();
    node.delete("changed");
    fs::rename(&aside, &file).unwrap();
    node.assert_serves("changed", 1);
}

#[test]
fn an_upstream_that_loses_changes_gets_them_back() {
    let server = RedisServer::start();
    let folder = tempfile::tempdir().unwrap();
    let own = tempfile::tempdir().unwrap();
    let node = Node::start(&server.url(), folder.path());
    let mut upstream = server.wire();
    node.write("deleted", 1);
    assert_eq!(upstream.run("COPY lockgate:terraform earlier").int(), 1);
    node.delete("deleted");
    node.write("prod", 1);
    upstream.run("RENAME earlier lockgate:terraform");
    node.assert_new("deleted");
    fs::remove_dir_all(folder.path()).unwrap();
    upstream.run("DEL lockgate:terraform");
    await_recorded(&server, "prod");
    Node::start(&server.url(), own.path()).assert_refuses("prod", UNKNOWN_FOLDER);
}

#[test]
fn without_the_record_files_are_served_and_no_state_is_new() {
    let mut server = RedisServer::start();
    let folder = tempfile::tempdir().unwrap();
    let node = Node::start(&server.url(), folder.path());
    node.write("prod", 1);
    let assert_only_reads_work = || {
        node.assert_serves("prod", 1);
        for (method, name) in [("GET", "new"), ("LOCK", "prod"), ("POST", "prod"), ("DELETE", "prod")] {
            let (status, body) = node.ask(method, name, r#"{"ID":"run"}"#);
            assert!(status == 503 && body.contains("upstream"), "{method}: {status} {body}");
        }
    };
    server.wire().run("SET lockgate:terraform text");
    assert_only_reads_work();
    assert_eq!(server.wire().run("EXISTS terraform:prod").int(), 0, "a refused run keeps no lock");
    server.kill();
    assert_only_reads_work();
}

#[test]
fn a_lock_waits_for_an_upstream_that_restarts() {
    let mut server = RedisServer::start();
    let folder = tempfile::tempdir().unwrap();
    let lockgate = start_node_at(&server.url(), &format!("state_dir = {:?}\n[links]\nhold = '15s'", folder.path()));
    let node = Node { admin: Admin::of(&lockgate), lockgate };
    node.write("prod", 1);
    server.kill();
    std::thread::scope(|scope| {
        let lock = scope.spawn(|| node.ask("LOCK", "prod?wait=15s", r#"{"ID":"run"}"#));
        node.lockgate.await_log("lockgate::admin::response: cannot use the record");
        server.restart_empty();
        assert_eq!(lock.join().unwrap(), (200, String::new()));
    });
}

#[test]
fn a_quorum_keeps_the_record_without_one_master() {
    let mut masters = [(); 3].map(|()| RedisServer::start());
    let addresses = masters.each_ref().map(|master| master.addr().to_string());
    let upstream = format!("redis-quorum://{}", addresses.join(","));
    let folder = tempfile::tempdir().unwrap();
    let own = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("prod.tfstate"), state(1)).unwrap();
    let node = Node::start(&upstream, folder.path());
    masters.iter().for_each(|master| await_recorded(master, "prod"));
    masters[0].kill();
    node.assert_new("new");
    drop(node);
    masters[1].wire().run("DEL lockgate:terraform");
    let (status, body) = Node::start(&upstream, own.path()).ask("GET", "prod", "");
    assert!(status == 500 && body.contains(UNKNOWN_FOLDER), "{status} {body}");
}

#[test]
fn a_cluster_keeps_the_record() {
    let cluster = Cluster::start(ServerKind::Redis70);
    let folder = tempfile::tempdir().unwrap();
    let own = tempfile::tempdir().unwrap();
    Node::start(&cluster.url(), folder.path()).write("prod", 1);
    Node::start(&cluster.url(), own.path()).assert_refuses("prod", UNKNOWN_FOLDER);
}
