//! The docs show the outcomes that the tests expect, and the code that the drivers run.

use super::entry::Entry;
use super::table::{Outcome, setups};
use lockgate_testkit::tools;
use lockgate_testkit::upstream::UpstreamKind;

fn read(path: &str) -> String {
    std::fs::read_to_string(tools::source_dir().join(path)).unwrap()
}

/// Returns the version that a driver's build file pins.
fn version(client: &str) -> String {
    let (file, before) = match client {
        "Redisson" => ("java/pom.xml", "<artifactId>redisson</artifactId>"),
        "Jedis" => ("java/pom.xml", "<artifactId>jedis</artifactId>"),
        "Lettuce" => ("java/pom.xml", "<artifactId>lettuce-core</artifactId>"),
        "Spring" => ("java/pom.xml", "<artifactId>spring-data-redis</artifactId>"),
        "go-redis" => ("go/go.mod", "go-redis/v9 "),
        "rueidis" => ("go/go.mod", "rueidis "),
        "redis-py" => ("python/requirements.txt", "\nredis=="),
        "GLIDE" => ("python/requirements.txt", "valkey-glide-sync=="),
        "ioredis" => ("node/package.json", "\"ioredis6\": \"npm"),
        _ => ("node/package.json", "\"redis\":"),
    };
    let text = read(&format!("tests/clients/{file}"));
    let after = text.split_once(before).unwrap().1;
    let mut numbers = after.split(|c: char| !c.is_ascii_digit() && c != '.');
    numbers.find(|number| !number.is_empty()).unwrap().trim_end_matches('.').to_owned()
}

#[test]
fn the_documented_table_is_the_tested_table() {
    let mut table = "| Client | Modes | Only with a cluster upstream |\n|---|---|---|\n".to_owned();
    for modes in Vec::from_iter(setups()).chunk_by(|one, other| one.client == other.client) {
        let mut everywhere = Vec::new();
        let mut on_cluster = Vec::new();
        for setup in modes {
            let mode = setup.mode.replace("single", "single server").replace("sentinel", "Sentinel");
            let mode = mode.replace("-replica", " with replica reads");
            let topologies = [UpstreamKind::OneServer, UpstreamKind::Sentinel, UpstreamKind::Cluster];
            match topologies.map(|topology| setup.outcome(topology, Entry::Direct) == Outcome::Works) {
                [true, true, true] => everywhere.push(mode),
                [false, false, true] => on_cluster.push(mode),
                other => panic!("the table has no column for {} in the mode {mode}: {other:?}", setup.client),
            }
        }
        let name = modes[0].client.replace("Spring", "Spring Data Redis");
        let version = version(modes[0].client);
        table += &format!("| {name} {version} | {} | {} |\n", everywhere.join(", "), on_cluster.join(", "));
    }
    assert!(
        read("docs/start/libraries.md").contains(&format!("\n{table}\n")),
        "docs/start/libraries.md should have:\n{table}"
    );
}

#[test]
fn the_documented_code_is_the_tested_code() {
    let page = read("docs/start/libraries.md");
    let java = |name| read(&format!("tests/clients/java/src/main/java/lockgate/driver/{name}Session.java"));
    let go = read("tests/clients/go/sessions.go");
    let sources = ["Redisson", "Jedis", "Lettuce", "Spring"].map(java).into_iter().chain([go.clone(), go]);
    let blocks: Vec<&str> =
        page.split("```").filter(|block| block.starts_with("java\n") || block.starts_with("go\n")).collect();
    assert_eq!(blocks.len(), 6);
    for (block, source) in blocks.iter().zip(sources) {
        for line in block.lines().skip(1) {
            let code = line.split(" // ").next().unwrap().trim();
            assert!(source.contains(code), "the driver does not run: {code}");
        }
    }
}
