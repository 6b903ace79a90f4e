//! `exec --supersede` and `--any`, and what a waiting `exec` says.

use super::{binary, exec, wait_for_exit};
use lockgate_testkit::deployment::Deployment;
use lockgate_testkit::upstream::{Upstream, UpstreamKind};
use lockgate_testkit::{Fixture, Reply, eventually};
use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};

fn start(nodes: impl ToString, arguments: &[&str]) -> Child {
    let mut exec = Command::new(binary());
    exec.env("LOCKGATE_CONNECT", nodes.to_string()).arg("exec").args(arguments);
    exec.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

fn first_line(output: impl std::io::Read) -> String {
    BufReader::new(output).lines().next().unwrap().unwrap()
}

#[test]
fn only_the_newest_build_runs_and_the_others_exit_with_76() {
    let fixture = Fixture::new();
    let mut ann = fixture.client();
    ann.acquires("deploy", "ann");
    let build = |number: &str, flag| exec(&fixture, &["--supersede", number, flag], &["echo", number]).spawn().unwrap();
    let older = build("7", "-x");
    fixture.await_waiters("deploy", 1);
    let newer = build("9", "-x");
    let (code, said) = wait_for_exit(older);
    assert!(code == Some(76) && said.starts_with("lockgate: superseded: version 9"), "{said}");
    assert_eq!(wait_for_exit(build("8", "--quiet")), (Some(76), String::new()));
    ann.releases("deploy", "ann");
    assert_eq!(wait_for_exit(newer), (Some(0), "9\n".into()));
}

#[test]
fn any_takes_the_place_of_the_key_and_leaves_the_command_its_flags() {
    let fixture = Fixture::new();
    let run = |arguments: &[&str]| wait_for_exit(start(fixture.lockgate.addr(), arguments));
    let mut ann = fixture.client();
    ann.acquires("a", "ann");
    for form in [
        &["--any", "a,b", "--", "printenv", "LOCKGATE_KEY"][..],
        &["-n", "--any=a,b,a", "sh", "-c", "echo $LOCKGATE_KEY", "--any", "-s"],
        &["--any", "a,b", "-c", "echo $LOCKGATE_KEY"],
        &["b", "sh", "-c", "echo $LOCKGATE_KEY", "--any", "a"],
    ] {
        assert_eq!(run(form), (Some(0), "b\n".into()), "{form:?}");
    }
    ann.acquires("b", "ann");
    assert_eq!(run(&["--any", "a,b", "-n", "true"]), (Some(75), "lockgate: none of 'a', 'b' was free\n".into()));
}

#[test]
fn wrong_versions_and_lists_of_keys_are_explained() {
    let node = SocketAddr::from(([127, 0, 0, 1], lockgate_testkit::server::free_port()));
    let many: Vec<String> = (0..129).map(|number| number.to_string()).collect();
    for (line, advice) in [
        ("k --supersede v1.2", "build number"),
        ("k --supersede -1", "build number"),
        ("k --supersede=", "build number"),
        ("k --supersede 9007199254740992", "build number"),
        (&format!("--any {}", many.join(",")), "at most 128"),
        ("--any a,,b", "empty"),
        ("k --any a,b", "cannot be used with"),
        ("--any a,b --shared", "cannot be used with"),
        ("--any a,b --limit 2", "cannot be used with"),
        ("--any a,b --supersede 2", "cannot be used with"),
    ] {
        let (code, said) = wait_for_exit(start(node, &line.split(' ').chain(["--", "true"]).collect::<Vec<_>>()));
        assert!(code == Some(2) && said.contains(advice), "{line}: {said}");
    }
}

#[test]
fn a_job_keeps_the_one_key_that_it_has_got_when_its_node_is_lost() {
    let mut deployment = Deployment::start(Upstream::start(UpstreamKind::OneServer), 2, "");
    let mut ann = deployment.nodes[1].wire();
    ["a", "b"].into_iter().for_each(|key| _ = ann.acquires(key, "ann"));
    let nodes = format!("{},{}", deployment.nodes[0].addr(), deployment.nodes[1].addr());
    let mut job = start(nodes, &["--any", "a,b", "-c", "echo $LOCKGATE_KEY; cat"]);
    eventually("it waits", || (ann.run("LOCK.INFO b").field("waiters") == Reply::Int(1)).then_some(()));
    ann.releases("b", "ann");
    assert_eq!(first_line(job.stdout.as_mut().unwrap()), "b");
    ann.releases("a", "ann");
    deployment.nodes[0].kill();
    eventually("the other node renews it", || (ann.run("LOCK.STATS").field("bound_locks").int() == 1).then_some(()));
    assert_eq!(["a", "b"].map(|key| ann.run(&format!("LOCK.INFO {key}")).field("held").int()), [0, 1]);
    drop(job.stdin.take());
    assert_eq!(wait_for_exit(job), (Some(0), String::new()));
    assert_eq!(ann.run("EXISTS b"), Reply::Int(0));
}

#[test]
fn a_long_wait_says_once_who_holds_the_lock_and_where_it_stands() {
    let fixture = Fixture::new();
    let node = fixture.lockgate.addr();
    let mut ann = fixture.client();
    ["a", "b"].into_iter().for_each(|key| _ = ann.acquires(key, "ann"));
    let quiet = start(node, &["a", "--quiet", "true"]);
    fixture.await_waiters("a", 1);
    let second = start(node, &["a", "true"]);
    fixture.await_waiters("a", 2);
    let any = start(node, &["--any", "a,b", "true"]);
    let mut jobs = [(second, "'a', position 2"), (any, "any of 2 locks, such as 'b', position 1")];
    for (job, place) in &mut jobs {
        let said = first_line(job.stderr.as_mut().unwrap());
        assert!(said.starts_with(&format!("lockgate: waiting for {place}; held by ann for ")), "{said}");
    }
    ann.releases("a", "ann");
    for job in jobs.map(|(job, _)| job).into_iter().chain([quiet]) {
        let output = job.wait_with_output().unwrap();
        assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
    }
}
