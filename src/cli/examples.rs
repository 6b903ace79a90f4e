//! The examples in `--help` and in the man pages.

/// A configuration file with the settings that most deployments need. The configuration reference starts with the same text.
const COMMON_SETTINGS: &str = include_str!("common_settings.toml");

/// The subcommands that most teams need. The program's own help shows the first example of each.
const COMMON_SUBCOMMANDS: [&str; 8] = ["serve", "check", "status", "top", "locks", "exec", "learn", "config"];

/// What each example does, and its arguments.
const EXAMPLES: &[(&str, &str)] = &[
    ("Serve your lock libraries in order of arrival", "serve --upstream redis://10.0.0.5:6379 --fair '*'"),
    ("Try Lockgate with a private Redis", "serve"),
    ("Replace the running process without refusing a connection", "serve --config lockgate.toml --take-over"),
    ("Check that a Redis is safe for locks", "check --upstream redis://10.0.0.5:6379"),
    ("Show the health of a running node", "status --connect redis://:PASSWORD@10.0.0.21:7379"),
    ("Watch who holds which lock, and who waits", "top"),
    ("Free a lock whose holder you have stopped", "locks force orders:1 --connect redis://10.0.0.21:7379"),
    ("Free all locks of a worker that has died", "locks force --owner worker-7 --connect redis://10.0.0.21:7379"),
    ("List some of the held locks", "locks list --match 'orders:*' --connect redis://10.0.0.21:7379"),
    ("Show who has held a lock", "locks history orders:1"),
    ("Show who has held any order's lock in the last 12 hours", "locks history --match 'orders:*' --since 12h"),
    ("Show which locks cost the most waiting", "locks profile"),
    ("Grant no deployment locks for two hours", "locks freeze 'deploy:*' incident-4711 --ttl 2h"),
    ("Grant them only to a hotfix", "locks freeze 'deploy:*' incident-4711 --allow critical"),
    ("Grant them again", "locks thaw 'deploy:*'"),
    ("Show who waits for a lock", "locks queue deploy"),
    ("Let a waiter go first", "locks promote deploy job-418 critical"),
    ("End a wait", "locks cancel deploy job-418"),
    ("Take a lock for the later steps of a CI job", "locks acquire deploy --owner job-418 --ttl 30m --wait 10m"),
    ("Give it another half hour", "locks extend deploy --owner job-418 --fence 1797608447064400 --ttl 30m"),
    ("Release it in the last step", "locks release deploy --owner job-418 --fence 1797608447064400"),
    ("Run one deployment at a time, on any machine", "exec deploy --wait 10m -- ./deploy.sh"),
    ("Of the builds that wait, deploy only the newest", "exec deploy --supersede 418 -- ./deploy.sh"),
    ("Test on any free environment, which is in LOCKGATE_KEY", "exec --any staging:1,staging:2 -- ./test.sh"),
    ("Skip a job if it is already running", "exec nightly-report --nonblock -- ./report.sh"),
    ("Run a cron job on only one machine", "exec nightly-report --nonblock --at-least 5m -- ./report.sh"),
    ("Stop a job that takes over an hour", "exec nightly-report --max-time 1h -- ./report.sh"),
    ("Run up to three builds at once", "exec builds --limit 3 -- make"),
    ("Find out which locks an application takes", "learn --connect redis://10.0.0.5:6379 --duration 60s"),
    ("Find the mistakes in a configuration file", "config check --config lockgate.toml"),
    ("Print every setting with its default", "config dump --defaults"),
];

/// A part of a help text or man page, whose lines are printed as they are.
pub(super) struct Section {
    pub title: &'static str,
    pub text: String,
}

/// The sections for the subcommand at `path`, such as `["locks", "force"]`. The empty path is the program itself.
pub(super) fn sections(path: &[&str]) -> Vec<Section> {
    let examples: Vec<String> = match path {
        [] => COMMON_SUBCOMMANDS.iter().filter_map(|name| examples_of(&[name]).into_iter().next()).collect(),
        _ => examples_of(path),
    };
    let mut sections = Vec::new();
    if !examples.is_empty() {
        sections.push(Section { title: "Examples", text: examples.join("\n") });
    }
    if matches!(path, ["serve" | "config"]) {
        sections.push(Section { title: "Common settings", text: COMMON_SETTINGS.to_owned() });
    }
    sections
}

fn examples_of(path: &[&str]) -> Vec<String> {
    let is_below_path = |arguments: &str| arguments.split(' ').collect::<Vec<_>>().starts_with(path);
    let matching = EXAMPLES.iter().filter(|(_, arguments)| is_below_path(arguments));
    matching.map(|(purpose, arguments)| format!("# {purpose}\nlockgate {arguments}\n")).collect()
}
