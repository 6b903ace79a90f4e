//! Applies the file, the environment and the flags to the defaults, key by key.

use std::path::Path;

use super::diagnostics::Diagnostics;
use super::sources::{CONFIG_FILE_VARIABLE, CONNECT_VARIABLE, CliFlags, ConfigSources};
use super::validate::duration_conflict;
use crate::files::read_toml;
use crate::keys::{KEYS, Key, RULE_KEYS, SCRIPT_KEYS, TABLE_KEYS, USER_LIMIT_KEYS, VARIABLE_PREFIX, variable_of};
use crate::tree::{ConfigProblem, Origin, TreeEntry, TreeNode, TreeValue, join_key, parse_file, parse_variable};
use crate::url::Upstream;
use crate::{Config, Mode, RuleConfig, ScriptConfig, ScriptSha1, UserLimitsConfig, suggest};

/// Variables that `lockgate exec` sets for its command, which may itself be Lockgate. They are not settings.
const EXEC_VARIABLES: [&str; 3] = ["LOCKGATE_FENCE", "LOCKGATE_KEY", "LOCKGATE_OWNER"];
/// Makes Lockgate a plain proxy that forwards `LOCK.*` to the upstream unchanged.
const KILL_SWITCH_VARIABLE: &str = "DISABLE_ENHANCED_LOCKING";

#[derive(Default)]
struct ConfigReader {
    config: Config,
    diagnostics: Diagnostics,
}

/// Reads all sources. Later ones override earlier ones.
pub(super) fn read(file: Option<&Path>, sources: &ConfigSources) -> (Config, Diagnostics) {
    let mut reader = ConfigReader::default();
    if let Some(path) = file {
        reader.read_file(path, sources);
    }
    reader.read_environment(sources);
    reader.read_flags(&sources.flags);
    (reader.config, reader.diagnostics)
}

/// Replaces `lock_keys` or `lock_scripts` with an inline TOML value. The error is one sentence that includes the fix.
pub(crate) fn set_list(config: &mut Config, name: &str, text: &str) -> Result<(), String> {
    let mut reader = ConfigReader { config: config.clone(), ..ConfigReader::default() };
    let node = parse_variable(name, text).map_err(|problem| format!("{name}: {}", problem.message))?;
    reader.apply(name, &node.origin, &node);
    match reader.diagnostics.problems.into_iter().next() {
        Some(ConfigProblem { key, message, .. }) => Err(format!("{}: {message}", key.as_deref().unwrap_or(name))),
        None => {
            *config = reader.config;
            Ok(())
        }
    }
}

impl ConfigReader {
    fn read_file(&mut self, path: &Path, sources: &ConfigSources) {
        let origin = match sources.flags.config {
            Some(_) => Origin::Flag("--config"),
            None => Origin::Environment(CONFIG_FILE_VARIABLE.to_owned()),
        };
        match read_toml(path) {
            Ok(text) => match parse_file(path, &text, &|name| sources.environment.get(name).cloned()) {
                Ok(entries) => self.apply_table(&entries, ""),
                Err(problems) => self.diagnostics.problems.extend(problems),
            },
            Err(error) => {
                self.diagnostics.problems.push(ConfigProblem { origin, key: None, message: error.to_string() })
            }
        }
    }

    fn read_environment(&mut self, sources: &ConfigSources) {
        let mut names: Vec<&String> =
            sources.environment.keys().filter(|name| name.starts_with(VARIABLE_PREFIX)).collect();
        names.sort();
        for name in names {
            if let Some(value) = sources.variable(name) {
                self.apply_variable(name, value);
            }
        }
        self.read_kill_switch(sources);
    }

    /// Reads `DISABLE_ENHANCED_LOCKING`, a kill switch that turns Lockgate into a plain proxy without editing the file.
    fn read_kill_switch(&mut self, sources: &ConfigSources) {
        let Some(value) = sources.variable(KILL_SWITCH_VARIABLE) else { return };
        let origin = Origin::Environment(KILL_SWITCH_VARIABLE.to_owned());
        match value.trim().to_ascii_lowercase().as_str() {
            "true" | "1" | "yes" | "on" => {
                (self.config.mode, self.config.forwards_lock_commands) = (Mode::Off, true);
                self.diagnostics.origins.insert("mode", origin);
                self.diagnostics.warnings.push(format!(
                    "{KILL_SWITCH_VARIABLE} is set: Lockgate is a plain proxy and forwards LOCK.* unchanged; unset it \
                     and restart to enable queuing"
                ));
            }
            "false" | "0" | "no" | "off" => {}
            _ => {
                let message = format!("invalid value '{value}'; use true or false");
                self.diagnostics.problems.push(ConfigProblem { origin, key: None, message });
            }
        }
    }

    fn apply_variable(&mut self, name: &str, value: &str) {
        if [CONFIG_FILE_VARIABLE, CONNECT_VARIABLE].contains(&name) || EXEC_VARIABLES.contains(&name) {
            return;
        }
        let key = name[VARIABLE_PREFIX.len()..].to_ascii_lowercase().replace("__", ".");
        let origin = Origin::Environment(name.to_owned());
        if TABLE_KEYS.contains(&key.as_str()) {
            match parse_variable(name, value) {
                Ok(node) => self.apply(&key, &origin, &node),
                Err(problem) => self.diagnostics.problems.push(problem),
            }
        } else if KEYS.iter().any(|known| known.name == key) {
            self.apply_text(&key, origin, value);
        } else if let Some(suggestion) = suggest::nearest(&key, known_keys()) {
            let message = format!("unknown variable; did you mean {}?", variable_of(suggestion));
            self.diagnostics.problems.push(ConfigProblem { origin, key: None, message });
        } else if !is_from_kubernetes(name) {
            // Other software may use the same prefix, so an unknown variable is only a warning.
            self.diagnostics.warnings.push(format!("ignoring the unknown environment variable {name}"));
        }
    }

    fn read_flags(&mut self, flags: &CliFlags) {
        let given = [
            ("--listen", "listen", &flags.listen),
            ("--admin", "admin", &flags.admin),
            ("--upstream", "upstream", &flags.upstream),
        ];
        for (flag, key, value) in given {
            if let Some(value) = value {
                self.apply_text(key, Origin::Flag(flag), value);
            }
        }
    }

    fn apply_table(&mut self, entries: &[TreeEntry], prefix: &str) {
        for entry in entries {
            self.apply(&join_key(prefix, &entry.name), &entry.origin, &entry.node);
        }
    }

    fn apply_text(&mut self, name: &str, origin: Origin, text: &str) {
        self.apply(name, &origin, &TreeNode { value: TreeValue::Text(text.to_owned()), origin: origin.clone() });
    }

    /// Sets the key or table `name`, which was written at `name_origin`.
    fn apply(&mut self, name: &str, name_origin: &Origin, node: &TreeNode) {
        if let ("upstream", TreeValue::Text(url)) = (name, &node.value) {
            self.diagnostics.ignored_options = Upstream::ignored_options(url);
        }
        if let Some(key) = KEYS.iter().find(|key| key.name == name) {
            match (key.set)(&mut self.config, &node.value) {
                Ok(()) => drop(self.diagnostics.origins.insert(key.name, node.origin.clone())),
                Err(message) => self.diagnostics.reject_at(&node.origin, name, message),
            }
        } else if name == "lock_keys" {
            self.apply_rules(node);
        } else if name == "lock_scripts" {
            self.apply_scripts(node);
        } else if name == "acl.limits" {
            self.apply_limits(node);
        } else if let (true, TreeValue::Table(entries)) = (is_table(name), &node.value) {
            self.apply_table(entries, name);
        } else if is_table(name) {
            let message = format!("is a table, not {}; write [{name}] on a line and its keys below", node.value.kind());
            self.diagnostics.reject_at(&node.origin, name, message);
        } else {
            self.diagnostics.reject_at(name_origin, name, unknown_key_message(name, known_keys()));
        }
    }

    fn apply_rules(&mut self, node: &TreeNode) {
        let TreeValue::List(items) = &node.value else {
            let message = format!("is {}; write [[lock_keys]] on a line and the rule's keys below", node.value.kind());
            return self.diagnostics.reject_at(&node.origin, "lock_keys", message);
        };
        let rules: Vec<(RuleConfig, Origin)> =
            items.iter().filter_map(|item| Some((self.read_rule(item)?, item.origin.clone()))).collect();
        (self.config.lock_keys, self.diagnostics.rule_origins) = rules.into_iter().unzip();
        self.diagnostics.origins.insert("lock_keys", node.origin.clone());
    }

    fn apply_scripts(&mut self, node: &TreeNode) {
        const NAME: &str = "lock_scripts";
        let TreeValue::List(items) = &node.value else {
            let message =
                format!("is {}; write [[lock_scripts]] on a line and the script's keys below", node.value.kind());
            return self.diagnostics.reject_at(&node.origin, NAME, message);
        };
        let mut scripts = Vec::new();
        for item in items {
            let problems_before = self.diagnostics.problems.len();
            let Some(script) = self.read_item(item, NAME, "sha1 = \"…\"", SCRIPT_KEYS, ScriptConfig::default())
            else {
                continue;
            };
            if script.sha1 == ScriptSha1([0; 20]) && self.diagnostics.problems.len() == problems_before {
                let message = "is missing; use the SHA1 of the script's text, as 40 hexadecimal digits";
                self.diagnostics.reject_at(&item.origin, "lock_scripts.sha1", message);
            }
            if script.value.max(script.ttl) > script.arguments || script.value == script.ttl {
                let message =
                    "value and ttl must refer to two of the script's arguments; raise arguments, or correct them";
                self.diagnostics.reject_at(&item.origin, "lock_scripts.arguments", message);
            }
            scripts.push(script);
        }
        self.config.lock_scripts = scripts;
        self.diagnostics.origins.insert(NAME, node.origin.clone());
    }

    fn apply_limits(&mut self, node: &TreeNode) {
        const NAME: &str = "acl.limits";
        let TreeValue::Table(users) = &node.value else {
            let message =
                format!("is {}; write [acl.limits.NAME] on a line and the user's limits below", node.value.kind());
            return self.diagnostics.reject_at(&node.origin, NAME, message);
        };
        for user in users {
            let name = join_key(NAME, &user.name);
            if let Some(limits) =
                self.read_item(&user.node, &name, "max_locks = 10", USER_LIMIT_KEYS, UserLimitsConfig::default())
            {
                self.config.acl.limits.insert(user.name.clone(), limits);
            }
        }
        self.diagnostics.origins.insert(NAME, node.origin.clone());
    }

    /// Parses one table of `list` into `item`. `example` is shown in the error if the node is not a table.
    fn read_item<T>(
        &mut self,
        node: &TreeNode,
        list: &str,
        example: &str,
        keys: &'static [Key<T>],
        mut item: T,
    ) -> Option<T> {
        let TreeValue::Table(entries) = &node.value else {
            let message = format!("contains {}; each entry must be a table such as {{ {example} }}", node.value.kind());
            self.diagnostics.reject_at(&node.origin, list, message);
            return None;
        };
        for entry in entries {
            let name = join_key(list, &entry.name);
            match keys.iter().find(|key| key.name == entry.name) {
                Some(key) => {
                    if let Err(message) = (key.set)(&mut item, &entry.node.value) {
                        self.diagnostics.reject_at(&entry.node.origin, &name, message);
                    }
                }
                None => {
                    let message = unknown_key_message(&entry.name, keys.iter().map(|key| key.name));
                    self.diagnostics.reject_at(&entry.origin, &name, message);
                }
            }
        }
        Some(item)
    }

    fn read_rule(&mut self, node: &TreeNode) -> Option<RuleConfig> {
        let problems_before = self.diagnostics.problems.len();
        let rule = self.read_item(node, "lock_keys", "match = \"orders:*\"", RULE_KEYS, RuleConfig::matching(""))?;
        if let (Some(small), Some(large)) = (rule.default_ttl, rule.max_ttl)
            && let Some(message) = duration_conflict(("default_ttl", small), ("max_ttl", large))
        {
            self.diagnostics.reject_at(&node.origin, "lock_keys.default_ttl", message);
        }
        // A misspelt or invalid `match` has already been reported.
        if rule.pattern.is_empty() && self.diagnostics.problems.len() == problems_before {
            let message = "is missing or empty; give a key pattern, such as match = \"orders:*\"";
            self.diagnostics.reject_at(&node.origin, "lock_keys.match", message);
        }
        Some(rule)
    }
}

fn known_keys() -> impl Iterator<Item = &'static str> + Clone {
    KEYS.iter().map(|key| key.name).chain(TABLE_KEYS)
}

fn is_table(name: &str) -> bool {
    known_keys().any(|known| known.strip_prefix(name).is_some_and(|rest| rest.starts_with('.')))
}

fn unknown_key_message<'a>(name: &str, known: impl Iterator<Item = &'a str> + Clone) -> String {
    // A key in the wrong table, such as "shared" for "links.shared", is as common as a typo.
    let last = name.rsplit('.').next().unwrap_or(name);
    let elsewhere = known.clone().find(|candidate| candidate.rsplit('.').next() == Some(last));
    match suggest::nearest(name, known).or(elsewhere) {
        Some(suggestion) => format!("unknown key; did you mean {suggestion}?"),
        None => "unknown key; `lockgate config dump --defaults` lists all keys".to_owned(),
    }
}

/// Kubernetes sets variables of this form for each Service, and a Service may well be named lockgate.
fn is_from_kubernetes(name: &str) -> bool {
    name.ends_with("_SERVICE_HOST")
        || name.contains("_SERVICE_PORT")
        || name.contains("_PORT_")
        || name.ends_with("_PORT")
}
