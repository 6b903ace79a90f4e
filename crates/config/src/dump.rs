//! The configuration as TOML, for `lockgate config dump`.

use std::fmt::Write;

use super::keys::{KEYS, RULE_KEYS, SCRIPT_KEYS};
use super::{Config, LoadedConfig, RuleConfig, ScriptConfig, USER_LIMIT_KEYS, UserLimitsConfig};

/// The effective configuration, with the origin of each value in a comment. Passwords are masked.
pub fn dump(loaded: &LoadedConfig) -> String {
    let origin_comment = |key: &str| loaded.origins.get(key).map(|origin| format!("  # {origin}")).unwrap_or_default();
    render_config(&loaded.config, &|_| String::new(), &origin_comment)
}

/// The defaults with their descriptions, as a template for a configuration file.
pub fn dump_defaults() -> String {
    render_config(&Config::default(), &|description| format!("# {description}\n"), &|_| String::new())
}

fn render_config(
    config: &Config,
    comment_above: &dyn Fn(&str) -> String,
    trailing_comment: &dyn Fn(&str) -> String,
) -> String {
    let mut out = String::new();
    let mut table = "";
    for key in KEYS {
        let (key_table, name) = key.name.rsplit_once('.').unwrap_or(("", key.name));
        if key_table != table {
            if table.is_empty() {
                // The rules go between the top-level keys and the first table, because `lock_keys = []` after a header would belong to that
                // table.
                out.push_str(&rules(&config.lock_keys, trailing_comment("lock_keys")));
                out.push_str(&scripts(&config.lock_scripts, &trailing_comment("lock_scripts")));
            }
            if table == "acl" {
                out.push_str(&limits(config, &trailing_comment("acl.limits")));
            }
            table = key_table;
            let _ = write!(out, "\n[{table}]\n");
        }
        let _ = writeln!(
            out,
            "{}{name} = {}{}",
            comment_above(key.description),
            (key.show)(config),
            trailing_comment(key.name)
        );
    }
    out
}

fn limits(config: &Config, trailing_comment: &str) -> String {
    let mut out = String::new();
    let unset = UserLimitsConfig::default();
    for (name, limits) in &config.acl.limits {
        let _ = write!(out, "\n[acl.limits.{}]{trailing_comment}\n", toml::Value::String(name.clone()));
        for key in USER_LIMIT_KEYS.iter().filter(|key| !(key.is_equal)(limits, &unset)) {
            let _ = writeln!(out, "{} = {}", key.name, (key.show)(limits));
        }
    }
    out
}

fn rules(rules: &[RuleConfig], trailing_comment: String) -> String {
    let mut out = String::new();
    let unset = RuleConfig::matching("");
    for rule in rules {
        let _ = write!(out, "\n[[lock_keys]]{trailing_comment}\n");
        for key in RULE_KEYS.iter().filter(|key| !(key.is_equal)(rule, &unset)) {
            let _ = writeln!(out, "{} = {}", key.name, (key.show)(rule));
        }
    }
    if rules.is_empty() { format!("\nlock_keys = []{trailing_comment}\n") } else { out }
}

fn scripts(scripts: &[ScriptConfig], trailing_comment: &str) -> String {
    let mut out = String::new();
    for script in scripts {
        let _ = write!(out, "\n[[lock_scripts]]{trailing_comment}\n");
        for key in SCRIPT_KEYS {
            let _ = writeln!(out, "{} = {}", key.name, (key.show)(script));
        }
    }
    out
}
