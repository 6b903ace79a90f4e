//! What today's build does differently from a release on purpose. `CHANGELOG.md` has the upgrade step of each.

/// Each setting whose default has changed, with its earlier default as `config dump` prints it.
const EARLIER_DEFAULTS: &[(&str, &str)] = &[("links.own_max", "1000"), ("max_ttl", "\"2h\""), ("max_wait", "\"10m\"")];

/// Settings without an effect. They still load, but `config dump` leaves them out.
const UNLISTED_SETTINGS: &[&str] = &["links.retries", "limits.waiting_per_connection"];

/// The variable that an upgrade adds to a configuration whose upstream URL names a database other than 0.
pub fn added_variable(config: &str) -> Option<(&'static str, String)> {
    let settings: toml::Table = config.parse().unwrap();
    let db = lockgate_config::url::Upstream::parse(settings.get("upstream")?.as_str()?).ok()?.db();
    (db != 0 && !settings.contains_key("default_db")).then(|| ("LOCKGATE_DEFAULT_DB", db.to_string()))
}

/// The start of each line of the latest release's interface that today's build lacks, apart from its settings.
const CHANGED_FACTS: &[&str] = &[];

pub fn is_changed_setting(name: &str, value: &str) -> bool {
    EARLIER_DEFAULTS.contains(&(name, value)) || UNLISTED_SETTINGS.contains(&name)
}

/// Whether today's build lacks this fact of the latest release's interface on purpose.
pub fn is_changed_fact(fact: &str) -> bool {
    let setting = fact.strip_prefix("setting ").and_then(|setting| setting.split_once(" = "));
    CHANGED_FACTS.iter().any(|start| fact.starts_with(start))
        || setting.is_some_and(|(name, value)| is_changed_setting(name, value))
}
