//! What the kit's files give to a node, and the scenarios of `tests/kit` that need namespaces.

use crate::kit::{chart, configs, files, python, run};
use lockgate_testkit::{RedisServer, tools};
use std::process::Command;

fn read(path: &str) -> String {
    std::fs::read_to_string(tools::source_dir().join(path)).unwrap()
}

/// Runs a script of `tests/kit` under `unshare` with these flags.
fn run_scenario(namespaces: &[&str], script: &str, more: &[&str]) {
    let mut scenario = Command::new("unshare");
    scenario.args(namespaces).arg(python("python").get_program());
    scenario.arg(tools::source_dir().join("tests/kit").join(script)).arg(env!("CARGO_BIN_EXE_lockgate")).args(more);
    let reported = run(&mut scenario);
    assert!(reported.contains("all of it works"), "{reported}");
}

#[test]
fn in_namespaces_the_scripts_and_runbooks_work_on_the_sentinel_guide() {
    run_scenario(&["--net"], "guide.py", &[]);
}

#[test]
fn in_namespaces_the_health_check_tells_servers_from_jobs() {
    let server = RedisServer::start();
    let url = server.url();
    run_scenario(&["--pid", "--fork", "--kill-child", "--mount-proc"], "health.py", &[url.as_str()]);
}

#[test]
fn the_image_builds_without_buildkit() {
    let dockerfile = read("Dockerfile");
    for feature in ["--mount", "--link", "--chmod", "<<"] {
        assert!(!dockerfile.contains(feature), "{feature}");
    }
    let context = read(".dockerignore");
    for line in dockerfile.lines().filter(|line| line.starts_with("COPY ") && !line.contains("--from")) {
        let words: Vec<&str> = line.split(' ').collect();
        for source in &words[1..words.len() - 1] {
            assert!(context.contains(&format!("!{source}\n")), ".dockerignore leaves out {source}");
        }
    }
}

#[test]
fn backups_use_the_tools_of_the_kits_redis() {
    let dockerfile = read("configs/backup/Dockerfile");
    let base = dockerfile.lines().find_map(|line| line.strip_prefix("FROM ")).unwrap();
    for file in ["configs/compose.yaml", "configs/kubernetes/redis.yaml"] {
        let text = read(file);
        let images: Vec<&str> = text.lines().filter_map(|line| line.trim().strip_prefix("image: redis")).collect();
        assert!(!images.is_empty(), "{file}");
        for tag in images {
            assert_eq!(format!("redis{tag}"), base, "{file}");
        }
    }
}

#[test]
fn every_node_has_a_fair_rule_and_an_address_and_probes_fail_on_errors() {
    let mut manifests = files(&configs().join("kubernetes"), ".yaml");
    manifests.push(configs().join("compose.yaml"));
    for file in manifests {
        let text = std::fs::read_to_string(&file).unwrap();
        if text.contains("image: lockgate\n") {
            assert!(text.contains(r#"[serve, --fair, "*"]"#), "{}", file.display());
            assert!(text.contains("LOCKGATE_NODES__ANNOUNCE"), "{}", file.display());
        }
        // Without -e, redis-cli exits with 0 after an error reply.
        assert_eq!(text.matches("redis-cli,").count(), text.matches("redis-cli, -e,").count(), "{}", file.display());
    }
}

#[test]
fn the_helm_chart_announces_its_service_unless_the_user_names_an_address() {
    let render = |values: &str| chart(&["upstream=redis://redis", "tls.secret=certificate", values]).unwrap();
    let rendered = render("service.port=6379,tls.port=6380");
    for (variable, port) in [("ANNOUNCE", 6379), ("ANNOUNCE_TLS", 6380)] {
        let start = format!("LOCKGATE_NODES__{variable}, value: \"jobs-lockgate.");
        let line = rendered.lines().find(|line| line.contains(&start)).unwrap();
        assert!(line.ends_with(&format!(":{port}\" }}")), "{line}");
    }
    for (values, variables) in [
        ("config=nodes.announce = 'outside:1'", 0),
        ("config=nodes.announce_tls = 'outside:1'", 1),
        ("config=# announce = 'outside:1'", 2),
        ("env[0].name=LOCKGATE_NODES__ANNOUNCE", 1),
    ] {
        assert_eq!(render(values).matches("LOCKGATE_NODES__ANNOUNCE").count(), variables, "{values}");
    }
}

#[test]
fn the_helm_chart_passes_its_fair_rules() {
    for (values, end) in [
        ("replicas=2", "lockgate.toml]"),
        ("fair=*", r#"lockgate.toml, "--fair=*"]"#),
        ("fair={*,job:*}", r#"lockgate.toml, "--fair=*", "--fair=job:*"]"#),
    ] {
        let rendered = chart(&["upstream=redis://redis", values]).unwrap();
        assert!(rendered.contains(end), "{values}: {rendered}");
    }
}

#[test]
fn the_helm_chart_renders_the_same_twice_with_an_admin_secret() {
    let render = || chart(&["upstream=redis://redis", "admin.secret=token"]).unwrap();
    assert_eq!(render(), render());
}
