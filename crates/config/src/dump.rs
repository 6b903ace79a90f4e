//! The configuration as TOML, for `lockgate config dump` and `LOCK.CONFIG GET`.

use super::{Config, KEYS, LoadedConfig, ReloadPolicy, RuleConfig, ScriptConfig, SettingSpec, UserLimitsConfig};

/// The effective configuration, with the origin of each value in a comment. Passwords are masked.
pub fn dump_config(loaded: &LoadedConfig) -> String {
    let origin_comment = |key: &str| loaded.origins.get(key).map(|origin| format!("  # {origin}")).unwrap_or_default();
    render_config(&loaded.config, false, &origin_comment)
}

/// The defaults with their descriptions, as a template for a configuration file.
pub fn dump_defaults() -> String {
    render_config(&Config::default(), true, &|_| String::new())
}

fn render_config(config: &Config, with_descriptions: bool, trailing_comment: &dyn Fn(&str) -> String) -> String {
    let render_table = |header: &str, key: &str, pairs: Vec<String>| {
        let lines: String = pairs.into_iter().map(|pair| pair + "\n").collect();
        format!("\n{header}{}\n{lines}", trailing_comment(key))
    };
    let mut out = String::new();
    let mut table = "";
    for key in KEYS.iter().filter(|key| key.reload_policy != ReloadPolicy::Never) {
        let (key_table, name) = key.name.rsplit_once('.').unwrap_or(("", key.name));
        if key_table != table {
            // The rules go before the first table, because `lock_keys = []` after a header would belong to that table.
            if table.is_empty() {
                if config.lock_keys.is_empty() {
                    out += &render_table("lock_keys = []", "lock_keys", Vec::new());
                }
                out.extend(lock_rule_tables(config).map(|pairs| render_table("[[lock_keys]]", "lock_keys", pairs)));
                out.extend(
                    lock_script_tables(config).map(|pairs| render_table("[[lock_scripts]]", "lock_scripts", pairs)),
                );
            } else if table == "acl" {
                for (user, pairs) in user_limit_tables(config) {
                    out += &render_table(&format!("[acl.limits.{user}]"), "acl.limits", pairs);
                }
            }
            table = key_table;
            out += &format!("\n[{table}]\n");
        }
        if with_descriptions {
            out += &format!("# {}\n", key.description);
        }
        out += &format!("{name} = {}{}\n", (key.format_value)(config), trailing_comment(key.name));
    }
    out
}

/// Formats the settings of one TOML table as `key = value` lines. Omits those whose value equals the one in `unset`.
fn toml_assignments<C>(keys: &[SettingSpec<C>], table: &C, unset: Option<&C>) -> Vec<String> {
    let set = keys.iter().filter(|key| !unset.is_some_and(|unset| (key.has_same_value)(table, unset)));
    set.map(|key| format!("{} = {}", key.name, (key.format_value)(table))).collect()
}

fn lock_rule_tables(config: &Config) -> impl Iterator<Item = Vec<String>> {
    config.lock_keys.iter().map(|rule| toml_assignments(RuleConfig::KEYS, rule, Some(&RuleConfig::default())))
}

fn lock_script_tables(config: &Config) -> impl Iterator<Item = Vec<String>> {
    config.lock_scripts.iter().map(|script| toml_assignments(ScriptConfig::KEYS, script, None))
}

/// For each `[acl.limits.NAME]` table, the user name as a TOML string and the `key = value` lines.
fn user_limit_tables(config: &Config) -> impl Iterator<Item = (toml::Value, Vec<String>)> {
    let table = |limits| toml_assignments(UserLimitsConfig::KEYS, limits, Some(&UserLimitsConfig::default()));
    config.acl.limits.iter().map(move |(name, limits)| (toml::Value::String(name.clone()), table(limits)))
}

/// Every key with its value on one line, as `LOCK.CONFIG GET` shows it.
pub(super) fn one_line_settings(config: &Config) -> Vec<(&'static str, String)> {
    let inline = |pairs: Vec<String>| format!("{{ {} }}", pairs.join(", "));
    let list = |tables: Vec<String>| format!("[{}]", tables.join(", "));
    let limits = user_limit_tables(config).map(|(name, pairs)| format!("{name} = {}", inline(pairs)));
    let tables = [
        ("lock_keys", list(lock_rule_tables(config).map(inline).collect())),
        ("lock_scripts", list(lock_script_tables(config).map(inline).collect())),
        ("acl.limits", inline(limits.collect())),
    ];
    KEYS.iter().map(|key| (key.name, unquote((key.format_value)(config)))).chain(tables).collect()
}

/// Removes the TOML quotes from a string value. Other values are returned unchanged.
fn unquote(formatted: String) -> String {
    let table: Option<toml::Table> = format!("v = {formatted}").parse().ok();
    table.and_then(|table| table.get("v")?.as_str().map(str::to_owned)).unwrap_or(formatted)
}
