//! The pages: they are all in the book, their links lead somewhere, and what they tell a reader to type works.

use lockgate_testkit::{Admin, Fixture, Lockgate, RedisServer, tools};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// All pages below `folder`.
fn pages(folder: &Path) -> Vec<PathBuf> {
    files(folder, "md")
}

/// All files below `folder` whose names end so.
fn files(folder: &Path, end: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(files(&path, end));
        } else if path.extension().is_some_and(|is| is == end) {
            found.push(path);
        }
    }
    found.sort();
    found
}

/// The lines outside of code.
fn prose(text: &str) -> String {
    let mut is_code = false;
    let outside = text.lines().filter(|line| {
        let is_fence = line.trim_start().starts_with("```");
        is_code ^= is_fence;
        !is_code && !is_fence
    });
    outside.collect::<Vec<_>>().join("\n")
}

/// Where the links of a page lead.
fn links(text: &str) -> Vec<String> {
    let prose = prose(text);
    let after = prose.split("](").skip(1);
    after.filter_map(|rest| rest.split_once(')')).map(|(link, _)| link.to_owned()).collect()
}

/// What a heading can be reached by, as GitHub and mdBook make it.
fn anchors(text: &str) -> BTreeSet<String> {
    let headings = prose(text)
        .lines()
        .filter_map(|line| Some(line.strip_prefix('#')?.trim_start_matches('#').to_owned()))
        .collect::<Vec<_>>();
    let anchor = |heading: &String| -> String {
        let kept = heading.trim().chars().filter(|letter| letter.is_alphanumeric() || " -_".contains(*letter));
        kept.map(|letter| if letter == ' ' { '-' } else { letter.to_ascii_lowercase() }).collect()
    };
    headings.iter().map(anchor).collect()
}

#[test]
fn every_link_leads_somewhere_and_every_page_is_in_the_book() {
    let root = tools::source_dir();
    let mut wrong = Vec::new();
    let mut all = pages(&root.join("docs"));
    all.extend(["README.md", "CONTRIBUTING.md", "fuzz/README.md", "crates/sim/README.md"].map(|page| root.join(page)));
    all.extend(pages(&root.join("tests")).into_iter().filter(|page| !page.iter().any(|part| part == "node_modules")));
    for page in &all {
        let text = read(page);
        for link in links(&text) {
            if link.contains("://") || link.starts_with("mailto:") {
                continue;
            }
            let (file, anchor) = link.split_once('#').map_or((link.as_str(), None), |(file, at)| (file, Some(at)));
            let target = if file.is_empty() { page.clone() } else { page.parent().unwrap().join(file) };
            let is_there = match anchor {
                _ if !target.exists() => false,
                Some(anchor) if target.extension().is_some_and(|end| end == "md") => {
                    anchors(&read(&target)).contains(anchor)
                }
                _ => true,
            };
            if !is_there {
                wrong.push(format!("{}: {link}", page.strip_prefix(&root).unwrap().display()));
            }
        }
    }
    assert!(wrong.is_empty(), "these lead nowhere:\n{}", wrong.join("\n"));

    let summary = read(&root.join("docs/SUMMARY.md"));
    let named: BTreeSet<PathBuf> = links(&summary).iter().map(|link| root.join("docs").join(link)).collect();
    let left_out: Vec<_> = all
        .iter()
        .filter(|page| page.starts_with(root.join("docs")) && !page.ends_with("SUMMARY.md") && !named.contains(*page))
        .collect();
    assert!(left_out.is_empty(), "docs/SUMMARY.md leaves out {left_out:?}");
}

#[test]
fn the_users_pages_stand_alone_and_keep_to_the_glossary() {
    const FORMER_WORDS: [&str; 6] = ["reclaim", "redo", "write back", "writes back", "written back", "write them back"];
    let docs = tools::source_dir().join("docs");
    let is_for_users = |page: &PathBuf| !page.starts_with(docs.join("contributing")) && !page.ends_with("SUMMARY.md");
    for page in pages(&docs).into_iter().filter(is_for_users) {
        let text = read(&page);
        assert!(!text.contains("contributing/"), "{} sends users to the contributors' pages", page.display());
        // The names of settings, metrics and files stay as they are.
        let words = prose(&text).split('`').step_by(2).collect::<String>().replace("reclaim.md", "").to_lowercase();
        let former = FORMER_WORDS.iter().find(|word| words.contains(**word));
        assert_eq!(former, None, "{}: a recovery restores locks", page.display());
    }
}

#[test]
fn the_book_can_be_made_and_read() {
    let program = tools::target_dir().join("test-servers/mdbook");
    let folder = tempfile::tempdir().unwrap();
    let book = folder.path();
    let output = Command::new(program).arg("build").arg(tools::source_dir()).arg("-d").arg(book).output();
    let output = output.expect("tests/setup/fetch-servers.sh installs mdbook");
    let wrote = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.success() && !wrote.contains("WARN") && !wrote.contains("ERROR"), "{wrote}");
    let mut wrong = Vec::new();
    for page in files(book, "html") {
        let text = read(&page);
        for link in text.split("href=\"").skip(1).filter_map(|rest| rest.split('"').next()) {
            let file = link.split('#').next().unwrap_or_default();
            // Files of the repository that are no pages stay where they are.
            let is_outside = file.contains("../configs") || file.contains("../CHANGELOG");
            if file.is_empty() || file.contains(':') || is_outside || page.parent().unwrap().join(file).exists() {
                continue;
            }
            wrong.push(format!("{}: {link}", page.strip_prefix(book).unwrap().display()));
        }
    }
    assert!(wrong.is_empty(), "these lead nowhere:\n{}", wrong.join("\n"));
}

#[test]
fn the_tables_of_the_reference_are_what_the_program_describes() {
    let mut script = Command::new(tools::target_dir().join("test-venv/bin/python"));
    script.arg(tools::source_dir().join("scripts/reference_tables.py"));
    let output = script.args(["--check", env!("CARGO_BIN_EXE_lockgate")]).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// What is typed in the sessions of a page, a line each.
fn shell_commands(text: &str) -> Vec<String> {
    text.lines().filter_map(|line| line.trim_start().strip_prefix("$ ")).map(str::to_owned).collect()
}

/// The text from the heading with this anchor to the next heading.
fn section(text: &str, anchor: &str) -> Option<String> {
    let prose = prose(text);
    let mut sections = prose.split("\n#").map(|section| format!("#{section}"));
    sections.find(|section| anchors(section).contains(anchor))
}

#[test]
fn every_alert_has_a_runbook_whose_commands_exist() {
    let root = tools::source_dir();
    let alerts = read(&root.join("configs/prometheus/alerts.yml"));
    let troubleshooting = root.join("docs/operate/troubleshooting.md");
    let index = read(&troubleshooting);
    let mut name = String::new();
    for line in alerts.lines().map(str::trim) {
        if let Some(alert) = line.strip_prefix("- alert: ") {
            name = format!("`{alert}`");
        } else if let Some(link) = line.strip_prefix("runbook: ") {
            let (page, anchor) = link.split_once('#').map_or((link, None), |(page, anchor)| (page, Some(anchor)));
            let text = read(&root.join(page));
            let runbook = anchor.map_or(Some(text.clone()), |anchor| section(&text, anchor));
            assert!(runbook.is_some_and(|runbook| runbook.contains(&name)), "{link} does not name {name}");
            let entry = index.lines().find(|line| line.contains(&name));
            let entry = entry.unwrap_or_else(|| panic!("troubleshooting.md does not name {name}"));
            let file = page.rsplit('/').next().unwrap();
            assert!(troubleshooting.ends_with(file) || entry.contains(file), "{entry} does not lead to {link}");
        }
    }

    let server = RedisServer::start();
    let lockgate = Lockgate::for_server(&server);
    let mut wire = lockgate.wire();
    let known: BTreeSet<String> =
        wire.run("COMMAND LIST").items().iter().map(|name| name.text().to_ascii_uppercase()).collect();
    let backup = read(&root.join("configs/backup/lockgate-backup"));
    let runbooks = [pages(&root.join("docs/runbooks")), vec![troubleshooting, root.join("docs/operate/backup.md")]];
    for page in runbooks.concat() {
        for line in shell_commands(&read(&page)) {
            let args: Vec<&str> = line.split_whitespace().collect();
            let exists = match args.as_slice() {
                ["redis-cli", rest @ ..] => {
                    // The first word that is no option, nor the value of one.
                    let mut rest = rest.iter().peekable();
                    while let Some(arg) = rest.next_if(|arg| arg.starts_with('-')) {
                        if !arg.starts_with("--") {
                            rest.next();
                        }
                    }
                    rest.next()
                        .is_none_or(|command| *command == "SENTINEL" || known.contains(&command.to_ascii_uppercase()))
                }
                ["lockgate", command, rest @ ..] => {
                    let mut help = Command::new(env!("CARGO_BIN_EXE_lockgate"));
                    help.arg(command);
                    if matches!(*command, "locks" | "audit" | "config") {
                        help.args(rest.first());
                    }
                    help.arg("--help").output().unwrap().status.success()
                }
                ["lockgate-backup", command, ..] => backup.contains(&format!("    {command})")),
                [script, ..] if script.starts_with("configs/") => root.join(script).exists(),
                [program, ..] => ["curl", "grep", "systemctl", "journalctl", "openssl"].contains(program),
                [] => false,
            };
            assert!(exists, "{}: there is no such command: {line}", page.display());
        }
    }
}

/// One fenced block of a page: what stands behind its fence, the file that the line above names, and the text.
struct Block {
    kind: String,
    file: Option<String>,
    text: String,
}

fn blocks(text: &str) -> Vec<Block> {
    let mut found = Vec::new();
    let mut open = None::<Block>;
    let mut above = "";
    for line in text.lines() {
        match (&mut open, line.strip_prefix("```")) {
            (Some(_), Some(_)) => {
                found.extend(open.take());
                above = "";
            }
            (Some(block), None) => block.text += &format!("{line}\n"),
            (None, Some(kind)) => {
                let file = above.strip_prefix('`').and_then(|name| name.strip_suffix("`:")).map(str::to_owned);
                open = Some(Block { kind: kind.to_owned(), file, text: String::new() });
            }
            (None, None) if !line.is_empty() => above = line,
            (None, None) => {}
        }
    }
    found
}

/// Numbers differ from one day to the next; long ones only, so that an exit code still counts.
fn masked(text: &str) -> String {
    let mut masked = String::new();
    for arg in text.split_inclusive(|letter: char| !letter.is_ascii_digit()) {
        let digits = arg.chars().take_while(char::is_ascii_digit).count();
        masked += if digits > 9 { "#" } else { &arg[..digits] };
        masked += &arg[digits..];
    }
    masked
}

/// Does what a tutorial says, in a folder of its own and before a Lockgate of its own, and compares what is written.
fn run_tutorial(name: &str, sessions: usize, more: &[(&str, &str)]) {
    let page = read(&tools::source_dir().join("docs/start/tutorials").join(name));
    let blocks = blocks(&page);
    let config =
        blocks.iter().find(|block| block.file.as_deref() == Some("lockgate.toml")).map_or("", |block| &*block.text);
    let config = more.iter().fold(config.to_owned(), |text, (there, here)| text.replace(there, here));
    let server = RedisServer::start();
    let lockgate = Lockgate::serve(&["--upstream", &server.url(), "--admin", "127.0.0.1:0"], Some(&config));
    let ports = [("7379", lockgate.port().to_string()), ("7380", Admin::of(&lockgate).0.port().to_string())];
    let as_here = |text: &str| {
        let text = ports.iter().fold(text.to_owned(), |text, (port, here)| text.replace(port, here));
        more.iter().fold(text, |text, (there, here)| text.replace(there, here))
    };
    let folder = tempfile::tempdir().unwrap();
    let projects = tools::package_projects();
    std::os::unix::fs::symlink(projects.join("node/node_modules"), folder.path().join("node_modules")).unwrap();
    for block in &blocks {
        if let Some(file) = &block.file {
            std::fs::write(folder.path().join(file), as_here(&block.text)).unwrap();
        }
    }
    let programs = [projects.join("python/bin"), Path::new(env!("CARGO_BIN_EXE_lockgate")).parent().unwrap().into()];
    let path = programs.iter().map(|folder| folder.display().to_string() + ":").collect::<String>()
        + &std::env::var("PATH").unwrap();
    let mut followed = 0;
    for block in blocks.iter().filter(|block| block.kind == "console" && block.text.starts_with("$ ")) {
        let script = shell_commands(&block.text).iter().map(|line| as_here(line) + "\n").collect::<String>();
        let output = Command::new("bash")
            .args(["-c", &format!("exec 2>&1\n{script}")])
            .current_dir(folder.path())
            .env_remove("TF_CLI_CONFIG_FILE")
            .env("PATH", &path)
            .env("LOCKGATE_CONNECT", format!("redis://{}", lockgate.addr()))
            .output()
            .unwrap();
        // On a busy machine, a short wait of `exec` can get long enough for its notice.
        let wrote = String::from_utf8_lossy(&output.stdout);
        let wrote: String =
            wrote.split_inclusive('\n').filter(|line| !line.starts_with("lockgate: waiting for ")).collect();
        let reported: String =
            block.text.lines().filter(|line| !line.starts_with("$ ")).map(|line| format!("{line}\n")).collect();
        assert_eq!(masked(&wrote), masked(&reported), "{name}:\n{script}");
        followed += 1;
    }
    assert_eq!(followed, sessions, "{name} has another number of sessions");
    assert_no_lock_is_held(&lockgate, name);
}

/// The reader goes on to another page with the same Lockgate.
#[track_caller]
fn assert_no_lock_is_held(lockgate: &Lockgate, page: &str) {
    let list = ["locks", "list", "--json", "--connect", &lockgate.addr().to_string()];
    let held = Command::new(env!("CARGO_BIN_EXE_lockgate")).args(list).output().unwrap();
    assert!(held.status.success() && held.stdout.is_empty(), "{page} leaves a lock held: {held:?}");
}

#[test]
fn the_recipe_for_ci_starts_a_node_that_grants_locks() {
    let blocks = blocks(&read(&tools::source_dir().join("docs/start/tutorials/ci.md")));
    let server = RedisServer::start();
    let folder = tempfile::tempdir().unwrap();
    let listen = format!("unix://{}/s", folder.path().display());
    let as_here = |text: &str| text.replace("redis://127.0.0.1:6379", &server.url()).replace("127.0.0.1:7379", &listen);
    std::fs::write(folder.path().join(blocks[0].file.as_ref().unwrap()), as_here(&blocks[0].text)).unwrap();
    let mut commands = shell_commands(&as_here(&blocks[1].text));
    commands.insert(1, "redis-cli -s s LOCK.CONFIG GET failover.cold_start_wait".to_owned());
    let programs = Path::new(env!("CARGO_BIN_EXE_lockgate")).parent().unwrap().display();
    let mut shell = Command::new("sh");
    shell.args(["-c", &commands.join("\n")]).current_dir(folder.path());
    let output = shell.env("PATH", format!("{programs}:{}", std::env::var("PATH").unwrap())).output().unwrap();
    assert_eq!(
        String::from_utf8_lossy(&output.stdout),
        "failover.cold_start_wait\nfalse\nyour tests run here\n",
        "{output:?}"
    );
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn the_hint_at_start_names_the_dashboard_and_releases_its_lock() {
    let server = RedisServer::start();
    for admin in ["127.0.0.1:0", "off"] {
        let lockgate = Lockgate::serve(&["--hint", "--upstream", &server.url(), "--admin", admin], None);
        lockgate.await_log("LOCK.RELEASE orders:1 bob");
        let dashboard = (admin != "off").then(|| format!("http://{}", Admin::of(&lockgate).0));
        let output = lockgate.output();
        assert_eq!(output.lines().find_map(|line| line.strip_prefix("The dashboard is at ")), dashboard.as_deref());
    }
}

#[test]
fn the_tutorials_do_what_they_say() {
    run_tutorial("redis-py.md", 4, &[]);
    run_tutorial("ioredis.md", 1, &[]);
    run_tutorial("leader-election.md", 2, &[]);
    run_tutorial("shell.md", 3, &[]);
    run_tutorial("readers-and-writer.md", 1, &[]);
    run_tutorial("job-limit.md", 4, &[]);
}

#[test]
fn the_deploy_queue_of_the_tutorial_works() {
    run_tutorial("deploy-queue.md", 3, &[]);
}

/// Runs a line of the shell tutorial in `folder`, with nothing of this process's environment.
fn run_shell_line(line: &str, folder: &Path, variables: &[(&str, &str)]) -> (Option<i32>, String) {
    let mut shell = Command::new("/bin/sh");
    let output =
        shell.args(["-c", line]).current_dir(folder).env_clear().envs(variables.iter().copied()).output().unwrap();
    (output.status.code(), masked(&String::from_utf8([output.stdout, output.stderr].concat()).unwrap()))
}

#[test]
fn the_crontab_line_and_the_ci_job_of_the_shell_tutorial_work() {
    let fixture = Fixture::new();
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let programs = folder.to_str().unwrap();
    std::os::unix::fs::symlink(env!("CARGO_BIN_EXE_lockgate"), folder.join("lockgate")).unwrap();
    for program in ["report", "migrate.sh", "deploy.sh"] {
        std::os::unix::fs::symlink("/bin/echo", folder.join(program)).unwrap();
    }
    let page = read(&tools::source_dir().join("docs/start/tutorials/shell.md"));
    let page = page.replace("127.0.0.1:7379", &fixture.lockgate.addr().to_string()).replace("/usr/local/bin", programs);

    let line = page.lines().find_map(|line| line.strip_prefix("0 3 * * *")).unwrap();
    let cron = || run_shell_line(line, folder, &[("PATH", "/usr/bin:/bin"), ("SHELL", "/bin/sh")]);
    assert_eq!([cron(), cron()], [(Some(0), "\n".into()), (Some(75), String::new())]);

    let url = page.lines().find_map(|line| line.trim().strip_prefix("LOCKGATE_CONNECT: ")).unwrap();
    // The jobs have no runner's name, and so the same owner.
    let run_step = |job: &str, step: &str| {
        let variables = [("PATH", programs), ("LOCKGATE_CONNECT", url), ("GITHUB_RUN_ID", "418"), ("GITHUB_ENV", job)];
        run_shell_line(&format!(": >> $GITHUB_ENV; . $GITHUB_ENV; {step}"), folder, &variables)
    };
    let steps: Vec<&str> = page.lines().filter_map(|line| line.trim().strip_prefix("- run: ")).collect();
    assert_eq!(run_step("./first", steps[0]), (Some(0), String::new()));
    for step in [steps[0], steps[steps.len() - 1]] {
        assert_eq!(run_step("./second", step).0, Some(1), "{step}");
    }
    let mut printed = String::new();
    for step in &steps[1..] {
        assert!(fixture.holder("deploy").is_some(), "before {step}");
        let (code, output) = run_step("./first", step);
        assert_eq!(code, Some(0), "{step}: {output}");
        printed += &output;
    }
    assert_eq!(printed, "\ndeploy: extended\n\ndeploy: released\n");
    assert_eq!(fixture.holder("deploy"), None);
}

/// The program is built as an example of the package, with the dependencies of the tests.
#[test]
fn the_rust_tutorial_works_and_its_dropped_lock_is_released_at_the_end_of_main() {
    let root = tools::source_dir();
    let fixture = Fixture::new();
    let blocks = blocks(&read(&root.join("docs/start/tutorials/rust.md")));
    assert_eq!(blocks[0].text, read(&root.join("clients/rust/examples/tutorial.rs")));
    let mut program = Command::new(tools::example("tutorial"));
    let output = program.env("REDIS_URL", format!("redis://{}", fixture.lockgate.addr())).output().unwrap();
    let shown = blocks[1].text.split_once('\n').unwrap().1;
    assert_eq!(masked(&String::from_utf8_lossy(&output.stdout)), masked(shown), "{output:?}");
    assert_no_lock_is_held(&fixture.lockgate, "rust.md");
}

#[test]
fn the_java_program_waits_beyond_the_timeout_of_jedis() {
    let jars = tools::target_dir().join("drivers/java/lib/*");
    run_tutorial("../other-languages.md", 1, &[("lib/*", jars.to_str().unwrap())]);
}

#[test]
fn the_examples_of_the_readme_work_on_a_held_lock() {
    const TRY_LOCK: &str = "import sys, redis\n\
                            print(redis.Redis(port=int(sys.argv[1])).lock('lock:a', timeout=30).acquire(blocking=False))";
    let readme = read(&tools::source_dir().join("README.md"));
    let example = readme.lines().find_map(|line| line.strip_prefix("lockgate --upstream ")).unwrap();
    let server = RedisServer::start();
    let flags = format!("--upstream {}", example.replace("redis://10.0.0.5:6379", &server.url()).replace('\'', ""));
    let lockgate = Lockgate::serve(&flags.split(' ').collect::<Vec<_>>(), None);
    let mut wire = lockgate.wire3();
    let port = lockgate.port().to_string();

    server.wire().run("SET lock:a carol EX 600");
    let python = Command::new(tools::target_dir().join("test-venv/bin/python")).args(["-c", TRY_LOCK, &port]).output();
    assert_eq!(python.as_ref().unwrap().stdout, b"False\n", "{python:?}");
    assert!(wire.run("LOCK.CONFIG GET lock_keys").field("lock_keys").text().contains("fair = true"));

    let lines: Vec<_> = shell_commands(&readme).into_iter().filter(|line| line.starts_with("redis-cli")).collect();
    let start = |line: &str| {
        let line = line.split(['&', '#']).next().unwrap().replace("7379", &port);
        Command::new("sh").args(["-c", &line]).stdout(std::process::Stdio::piped()).spawn().unwrap()
    };
    let number = |child: std::process::Child| -> u64 {
        String::from_utf8(child.wait_with_output().unwrap().stdout).unwrap().trim().parse().unwrap()
    };
    let ann = number(start(&lines[0]));
    let bob = start(&lines[1]);
    lockgate_testkit::eventually("bob waits", || {
        (wire.run("LOCK.POSITION orders:1 bob") == lockgate_testkit::Reply::Int(1)).then_some(())
    });
    assert_eq!(number(start(&lines[2])), 1);
    assert!(number(bob) > ann);
    assert_eq!(number(start(&lines[3])), 1);
    wire.run("DEL lock:a");
    assert_no_lock_is_held(&lockgate, "README.md");
}

#[test]
fn every_example_rule_waits_less_than_common_read_timeouts() {
    let root = tools::source_dir();
    let examples = [pages(&root.join("docs")), files(&root.join("configs"), "toml"), vec![root.join("README.md")]];
    for file in examples.concat() {
        let text = read(&file);
        for (at, _) in text.match_indices("wait = \"").filter(|(at, _)| !text[..*at].ends_with('_')) {
            let wait = text[at..].split('"').nth(1).unwrap();
            let seconds = |unit, scale| Some(wait.strip_suffix(unit)?.parse::<f64>().ok()? * scale);
            // go-redis gives up after 3 s.
            let works = seconds("ms", 0.001).or(seconds("s", 1.0)).is_some_and(|seconds| seconds < 3.0);
            assert!(works, "{}: wait = {wait:?}", file.display());
        }
    }
}

#[test]
fn terraform_runs_as_its_tutorial_says() {
    Command::new("terraform").arg("version").output().expect("terraform is installed");
    let folder = tempfile::tempdir().unwrap();
    run_tutorial("terraform.md", 1, &[("/tmp/terraform-states", folder.path().to_str().unwrap())]);
    assert!(read(&folder.path().join("prod.tfstate")).contains("hello"));
}

/// The code of the product below `folder`, by its path there: without tests, and without what only they use.
fn code(folder: &Path) -> Vec<(String, String)> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        let is_for_tests = ["simulation", "simulated", "conformance"].iter().any(|arg| name.starts_with(arg));
        if is_for_tests || name.ends_with("tests.rs") {
            continue;
        }
        if path.is_dir() {
            found.extend(code(&path).into_iter().map(|(below, text)| (format!("{name}/{below}"), text)));
        } else if name.ends_with(".rs") {
            let text = read(&path);
            let product = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
            let lines = product.lines().filter(|line| !line.trim_start().starts_with("//"));
            found.push((name, lines.collect::<Vec<_>>().join("\n")));
        }
    }
    found
}

#[test]
fn no_folder_of_the_tree_needs_itself_by_way_of_others() {
    let mut needs: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for (path, text) in code(Path::new("src")) {
        let folder = path.split(['/', '.']).next().unwrap_or_default().to_owned();
        let named = text.split("crate::").skip(1).map(|rest| {
            rest.split(|letter: char| !letter.is_alphanumeric() && letter != '_').next().unwrap_or_default().to_owned()
        });
        needs.entry(folder.clone()).or_default().extend(named.filter(|other| *other != folder));
    }
    // Whoever needs nothing that is left stands below the others.
    while let Some(lowest) = needs.iter().find(|(_, others)| others.is_empty()).map(|(folder, _)| folder.clone()) {
        needs.remove(&lowest);
        needs.values_mut().for_each(|others| _ = others.remove(&lowest));
    }
    assert!(needs.is_empty(), "these folders stand in a circle, or need one that does: {needs:#?}");
}
