//! Seeded differential fuzzing: several sessions send random commands, directly to a server and through Lockgate, and must get the same
//! replies. tests/proxy/README.md explains how to repeat or extend a run.

mod cluster;
mod comparer;
mod connection;
mod conversation;
mod generator;
mod known_differences;
mod links;
mod mask;
mod player;
mod shrink;
mod side;
mod vocabulary;

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use self::comparer::{Comparer, Finding};
use self::conversation::Conversation;
use self::player::Difference;
use self::vocabulary::Topic;
use lockgate_testkit::{ServerKind, on_each_server, tools};

/// The default number of conversations per kind of server.
const DEFAULT_CONVERSATIONS: u64 = 60;

fn number(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name} is a number, not {text:?}")))
}

/// Returns the topics that `DIFF_WITHOUT` excludes. If it is unset, only commands with known differences are excluded.
fn excluded_topics() -> Option<Vec<Topic>> {
    let names = std::env::var("DIFF_WITHOUT").ok()?;
    let all = Topic::ALL.into_iter().map(|(topic, _)| topic);
    Some(all.filter(|topic| names.split_whitespace().any(|name| name == format!("{topic:?}"))).collect())
}

/// Saves a finding to a file, and returns a message that says how to reproduce it.
fn save_finding(finding: &Finding, kind: ServerKind, seed: u64) -> String {
    let folder = tools::target_dir().join("differential");
    std::fs::create_dir_all(&folder).unwrap();
    let path = folder.join(format!("{}-{seed}.txt", kind.name()));
    let text = finding.to_case_file(kind.name());
    std::fs::write(&path, &text).unwrap();
    std::fs::write(path.with_extension("log"), &finding.lockgate_log).unwrap();
    format!(
        "seed {seed} differs on {}; play it again with\n  DIFF_SEED={seed} cargo test --test proxy random_conversations_are_the_same_through_lockgate::{}\nor DIFF_CASE={}:\n{text}",
        kind.name(),
        kind.test_label(),
        path.display()
    )
}

/// Runs all seeds on `DIFF_WORKERS` servers in parallel, and returns a report for each difference.
fn run_seeds(kind: ServerKind, comparer: fn(ServerKind) -> Comparer, seeds: std::ops::Range<u64>) -> Vec<String> {
    let workers = number("DIFF_WORKERS").unwrap_or(1);
    let continue_on_failure = std::env::var_os("DIFF_GO_ON").is_some();
    let started_at = Instant::now();
    let next = AtomicU64::new(seeds.start);
    let work = || {
        let mut comparer = comparer(kind);
        let mut findings = Vec::new();
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= seeds.end || (!findings.is_empty() && !continue_on_failure) {
                return findings;
            }
            if seed % 500 == 499 {
                eprintln!("{}: {seed} after {:.0} s", kind.name(), started_at.elapsed().as_secs_f64());
            }
            let conversation = generator::conversation(seed, kind, excluded_topics().as_deref());
            let announce = |found: &Difference| {
                eprintln!("seed {seed} differs on {}, step {}: {}", kind.name(), found.step + 1, found.description);
            };
            if let Some(finding) = comparer.compare(&conversation, announce) {
                let reported = save_finding(&finding, kind, seed);
                eprintln!("{reported}");
                findings.push(reported);
            }
        }
    };
    let mut findings = Vec::new();
    std::thread::scope(|scope| {
        let running: Vec<_> = (0..workers).map(|_| scope.spawn(work)).collect();
        for worker in running {
            findings.extend(worker.join().unwrap_or_else(|_| vec!["a worker panicked".to_owned()]));
        }
    });
    eprintln!("{} conversations in {:.1} s", seeds.end - seeds.start, started_at.elapsed().as_secs_f64());
    findings
}

fn seeds(short: u64) -> std::ops::Range<u64> {
    if let Some(seed) = number("DIFF_SEED") {
        return seed..seed + 1;
    }
    let first = number("DIFF_FIRST_SEED").unwrap_or(0);
    let count = number("DIFF_CONVERSATIONS").map_or(short, |all| all.div_ceil(ServerKind::ALL.len() as u64));
    first..first + count
}

on_each_server!(random_conversations_are_the_same_through_lockgate);
fn random_conversations_are_the_same_through_lockgate(kind: ServerKind) {
    let findings = run_seeds(kind, Comparer::with_lockgate, seeds(DEFAULT_CONVERSATIONS));
    assert!(findings.is_empty(), "{} differ; the first:\n{}", findings.len(), findings[0]);
}

on_each_server!(random_conversations_are_the_same_twice_without_lockgate);
/// A control without Lockgate: any difference here is a bug in the test harness.
fn random_conversations_are_the_same_twice_without_lockgate(kind: ServerKind) {
    let findings = run_seeds(kind, Comparer::without_lockgate, seeds(DEFAULT_CONVERSATIONS / 10));
    assert!(findings.is_empty(), "{} differ; the first:\n{}", findings.len(), findings[0]);
}

on_each_server!(conversations_that_differed_once_are_the_same);
/// Replays the saved regression cases, or the file that `DIFF_CASE` names.
fn conversations_that_differed_once_are_the_same(kind: ServerKind) {
    let folder = tools::source_dir().join("tests/proxy/differential/cases");
    let mut files: Vec<_> = match std::env::var_os("DIFF_CASE") {
        Some(file) => vec![file.into()],
        None => std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()).collect(),
    };
    files.sort();
    let mut wrong = Vec::new();
    let mut played = 0;
    let mut comparer = Comparer::with_lockgate(kind);
    for file in &files {
        let text = std::fs::read_to_string(file).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
        let case = Conversation::parse(&text);
        if !case.is_for(kind) {
            continue;
        }
        played += 1;
        if let Some(found) = comparer.play_fresh(&case, lockgate_testkit::TIMEOUT) {
            let name = file.file_name().unwrap_or_default().to_string_lossy().into_owned();
            wrong.push(format!("{name} on {}, step {}: {}\n{case}", kind.name(), found.step + 1, found.description));
        }
    }
    assert!(played > 0 || std::env::var_os("DIFF_CASE").is_some(), "no case is for this server");
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}
