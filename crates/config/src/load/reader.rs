//! Applies the file, the environment and the flags to the defaults, key by key.

use crate::owner_pointer::is_json_pointer;
use crate::syntax::ValueError;
use std::path::Path;

use super::diagnostics::Diagnostics;
use super::rules::{check_fair_rule, complete_rules};
use super::sources::{CONFIG_FILE_ENV_VAR, CONNECT_URL_ENV_VAR, ConfigSources};
use super::validate::duration_order_error;
use crate::files::read_toml;
use crate::settings::TABLE_VALUED_SETTINGS;
use crate::tree::{
    ACCESS_SETTINGS, ConfigProblem, LocatedValue, RawValue, SettingOrigin, TomlTableEntry, join_dotted_key,
    parse_inline_toml, parse_toml_file,
};
use crate::units::parse_bool;
use crate::url::Upstream;
use crate::{Config, KEYS, Mode, RuleConfig, ScriptConfig, SettingSpec, UserLimitsConfig, suggest};

/// Prefix of the environment variables that hold settings. For example, `LOCKGATE_LINKS__SHARED` sets `links.shared`.
const ENV_VAR_PREFIX: &str = "LOCKGATE_";
/// Variables that `lockgate exec` exports to its child. If that child is Lockgate too, it must not read them as settings.
const EXEC_CHILD_ENV_VARS: [&str; 3] = ["LOCKGATE_FENCE", "LOCKGATE_KEY", "LOCKGATE_OWNER"];
/// Setting this environment variable turns Lockgate into a plain proxy that forwards `LOCK.*` commands unchanged.
const DISABLE_LOCKING_ENV_VAR: &str = "DISABLE_ENHANCED_LOCKING";

#[derive(Default)]
struct ConfigReader {
    config: Config,
    diagnostics: Diagnostics,
}

/// Reads the file, then the environment, then the flags. Later sources override earlier ones.
pub(super) fn read_all_sources(file: Option<&Path>, sources: &ConfigSources) -> (Config, Diagnostics) {
    let mut reader = ConfigReader::default();
    if let Some(path) = file {
        reader.read_file(path, sources);
    }
    reader.read_environment(sources);
    reader.read_disable_locking_var(sources);
    let flags = &sources.flags;
    for (flag, key, value) in [
        ("--listen", "listen", &flags.listen),
        ("--admin", "admin", &flags.admin),
        ("--upstream", "upstream", &flags.upstream),
        ("--default-db", "default_db", &flags.default_db),
    ] {
        if let Some(value) = value {
            reader.apply_text_value(key, SettingOrigin::Flag(flag), value);
        }
    }
    let has_empty_file_name = file.is_none() && sources.environment.contains_key(CONFIG_FILE_ENV_VAR);
    if has_empty_file_name && !reader.diagnostics.origins.contains_key("upstream") {
        let message = "is empty, and no upstream is given; name the configuration file, or remove the variable";
        let origin = SettingOrigin::Environment(CONFIG_FILE_ENV_VAR.to_owned());
        reader.diagnostics.add_source_error(origin, message.to_owned());
    }
    complete_rules(&mut reader.config, &flags.fair, &mut reader.diagnostics);
    reader.check_rule_kinds();
    (reader.config, reader.diagnostics)
}

/// Replaces `lock_keys` or `lock_scripts` with `list`, or returns its first problem.
pub(crate) fn set_list_setting(config: &mut Config, name: &str, list: &LocatedValue) -> Result<(), ConfigProblem> {
    let mut reader = ConfigReader { config: config.clone(), ..ConfigReader::default() };
    reader.apply_setting(name, &list.origin, list);
    if reader.diagnostics.origins.contains_key("lock_keys") {
        complete_rules(&mut reader.config, &[], &mut reader.diagnostics);
    }
    reader.check_rule_kinds();
    if let Some(problem) = reader.diagnostics.problems.first() {
        return Err(problem.clone());
    }
    *config = reader.config;
    Ok(())
}

impl ConfigReader {
    fn read_file(&mut self, path: &Path, sources: &ConfigSources) {
        let origin = match sources.flags.config {
            Some(_) => SettingOrigin::Flag("--config"),
            None => SettingOrigin::Environment(CONFIG_FILE_ENV_VAR.to_owned()),
        };
        match read_toml(path) {
            Ok(text) => match parse_toml_file(path, &text, &|name| sources.environment.get(name).cloned()) {
                Ok(entries) => self.apply_table(&entries, ""),
                Err(problems) => self.diagnostics.problems.extend(problems),
            },
            Err(error) => self.diagnostics.add_source_error(origin, error.to_string()),
        }
    }

    fn read_environment(&mut self, sources: &ConfigSources) {
        let mut variables: Vec<_> =
            sources.environment.iter().filter(|(name, _)| name.starts_with(ENV_VAR_PREFIX)).collect();
        variables.sort();
        for (name, value) in variables {
            self.apply_env_var(name, value);
        }
        for name in &sources.non_utf8_variables {
            if name.starts_with(ENV_VAR_PREFIX) || name == DISABLE_LOCKING_ENV_VAR {
                let message = "the value is not valid UTF-8; set it again as UTF-8".to_owned();
                self.diagnostics.add_source_error(SettingOrigin::Environment(name.clone()), message);
            }
        }
    }

    fn read_disable_locking_var(&mut self, sources: &ConfigSources) {
        let Some(value) = sources.env_var(DISABLE_LOCKING_ENV_VAR) else { return };
        let origin = SettingOrigin::Environment(DISABLE_LOCKING_ENV_VAR.to_owned());
        match parse_bool(value) {
            Some(true) => {
                (self.config.mode, self.config.forwards_lock_commands) = (Mode::Off, true);
                self.diagnostics.origins.insert("mode", origin);
                self.diagnostics.warnings.push(format!(
                    "{DISABLE_LOCKING_ENV_VAR} is set: Lockgate is a plain proxy and forwards LOCK.* unchanged; unset it \
                     and restart to enable queuing"
                ));
            }
            Some(false) => {}
            None => self.diagnostics.add_source_error(origin, format!("invalid value '{value}'; use true or false")),
        }
    }

    fn apply_env_var(&mut self, name: &str, value: &str) {
        if [CONFIG_FILE_ENV_VAR, CONNECT_URL_ENV_VAR].contains(&name) || EXEC_CHILD_ENV_VARS.contains(&name) {
            return;
        }
        let key = name[ENV_VAR_PREFIX.len()..].to_ascii_lowercase().replace("__", ".");
        let origin = SettingOrigin::Environment(name.to_owned());
        if value.trim().is_empty() && ACCESS_SETTINGS.contains(&key.as_str()) {
            let message = "is empty, which would let more clients in; give the variable a value, or remove it";
            return self.diagnostics.add_error_at(&origin, &key, message);
        }
        // Compose files often leave variables empty. Without its upstream, though, each node would start a private one.
        if value.is_empty() && key != "upstream" {
            return;
        }
        if TABLE_VALUED_SETTINGS.contains(&key.as_str()) {
            match parse_inline_toml(value, &origin) {
                Ok(node) => self.apply_setting(&key, &origin, &node),
                Err(error) => self.diagnostics.add_source_error(origin, error.to_string()),
            }
        } else if KEYS.iter().any(|known| known.name == key) {
            self.apply_text_value(&key, origin, value);
        } else if let Some(suggestion) = suggest::closest_spelling(&key, known_keys()) {
            let variable = suggestion.replace('.', "__").to_ascii_uppercase();
            self.diagnostics
                .add_source_error(origin, format!("unknown variable; did you mean {ENV_VAR_PREFIX}{variable}?"));
        } else if !is_kubernetes_env_var(name) {
            // Other software may use the same prefix, so an unknown variable is only a warning.
            self.diagnostics.warnings.push(format!("ignoring the unknown environment variable {name}"));
        }
    }

    fn apply_table(&mut self, entries: &[TomlTableEntry], prefix: &str) {
        for entry in entries {
            self.apply_setting(&join_dotted_key(prefix, &entry.name), &entry.key_origin, &entry.located_value);
        }
    }

    fn apply_text_value(&mut self, name: &str, origin: SettingOrigin, text: &str) {
        self.apply_setting(
            name,
            &origin,
            &LocatedValue { value: RawValue::Text(text.to_owned()), origin: origin.clone() },
        );
    }

    /// Stores `node` in the setting or section called `name`. An unknown name is reported at the location `name_origin`.
    fn apply_setting(&mut self, name: &str, name_origin: &SettingOrigin, node: &LocatedValue) {
        if let ("upstream", RawValue::Text(url)) = (name, &node.value) {
            self.diagnostics.ignored_url_options = Upstream::ignored_url_options(url);
        }
        let (name, outcome) = match (KEYS.iter().find(|key| key.name == name), name, &node.value) {
            (Some(key), ..) => (key.name, (key.parse_and_set)(&mut self.config, &node.value)),
            (_, "lock_keys", value) => ("lock_keys", self.set_lock_rules(value)),
            (_, "lock_scripts", value) => ("lock_scripts", self.set_lock_scripts(value)),
            (_, "acl.limits", value) => ("acl.limits", self.set_user_limits(value)),
            _ if !is_section(name) => {
                return self.diagnostics.add_error_at(name_origin, name, unknown_key_message(name, known_keys()));
            }
            (.., RawValue::Table(entries)) => return self.apply_table(entries, name),
            (.., value) => {
                let message =
                    format!("is a table, not {}; write [{name}] on a line and its keys below", value.type_name());
                return self.diagnostics.add_error_at(&node.origin, name, message);
            }
        };
        match outcome {
            Ok(()) => drop(self.diagnostics.origins.insert(name, node.origin.clone())),
            Err(error) => self.diagnostics.add_error_at(&node.origin, name, error.to_string()),
        }
    }

    fn set_lock_rules(&mut self, value: &RawValue) -> Result<(), ValueError> {
        let RawValue::List(items) = value else {
            return Err(ValueError::NotTables {
                found: value.type_name(),
                header: "[[lock_keys]]",
                content: "the rule's keys",
            });
        };
        (self.config.lock_keys, self.diagnostics.lock_rule_origins) =
            items.iter().filter_map(|item| Some((self.read_lock_rule(item)?, item.origin.clone()))).unzip();
        Ok(())
    }

    fn set_lock_scripts(&mut self, value: &RawValue) -> Result<(), ValueError> {
        let RawValue::List(items) = value else {
            return Err(ValueError::NotTables {
                found: value.type_name(),
                header: "[[lock_scripts]]",
                content: "the script's keys",
            });
        };
        self.config.lock_scripts = items.iter().filter_map(|item| self.read_lock_script(item)).collect();
        Ok(())
    }

    fn set_user_limits(&mut self, value: &RawValue) -> Result<(), ValueError> {
        let RawValue::Table(users) = value else {
            return Err(ValueError::NotTables {
                found: value.type_name(),
                header: "[acl.limits.NAME]",
                content: "the user's limits",
            });
        };
        for TomlTableEntry { name, located_value, .. } in users {
            let limits = self.read_list_entry(
                located_value,
                &join_dotted_key("acl.limits", name),
                "max_locks = 10",
                UserLimitsConfig::KEYS,
            );
            self.config.acl.limits.extend(limits.map(|limits| (name.clone(), limits)));
        }
        Ok(())
    }

    /// Parses one TOML table that is an entry of the setting `list`. If `node` is not a table, the error shows `example`.
    fn read_list_entry<T: Default>(
        &mut self,
        node: &LocatedValue,
        list: &str,
        example: &str,
        keys: &[SettingSpec<T>],
    ) -> Option<T> {
        let RawValue::Table(entries) = &node.value else {
            let message =
                format!("contains {}; each entry must be a table such as {{ {example} }}", node.value.type_name());
            self.diagnostics.add_error_at(&node.origin, list, message);
            return None;
        };
        let mut item = T::default();
        for TomlTableEntry { name, key_origin, located_value } in entries {
            let (origin, outcome) = match keys.iter().find(|key| key.name == name) {
                Some(key) => (
                    &located_value.origin,
                    (key.parse_and_set)(&mut item, &located_value.value).map_err(|error| error.to_string()),
                ),
                None => (key_origin, Err(unknown_key_message(name, keys.iter().map(|key| key.name)))),
            };
            if let Err(message) = outcome {
                self.diagnostics.add_error_at(origin, &join_dotted_key(list, name), message);
            }
        }
        Some(item)
    }

    fn read_lock_rule(&mut self, node: &LocatedValue) -> Option<RuleConfig> {
        let problems_before = self.diagnostics.problems.len();
        let rule = self.read_list_entry(node, "lock_keys", "match = \"orders:*\"", RuleConfig::KEYS)?;
        if let (Some(small), Some(large)) = (rule.default_ttl, rule.max_ttl)
            && let Some(message) = duration_order_error(("default_ttl", small), ("max_ttl", large))
        {
            self.diagnostics.add_error_at(&node.origin, "lock_keys.default_ttl", message);
        }
        check_fair_rule(&rule, &node.origin, &mut self.diagnostics);
        // Reports a missing `match` only if the rule has no other error, which may already be about a misspelt or invalid `match`.
        if rule.pattern.is_empty() && self.diagnostics.problems.len() == problems_before {
            let message = "is missing or empty; give a key pattern, such as match = \"orders:*\"";
            self.diagnostics.add_error_at(&node.origin, "lock_keys.match", message);
        }
        Some(rule)
    }

    /// Runs after all sources, because `--fair` can make a rule fair and `--upstream` can name a quorum.
    fn check_rule_kinds(&mut self) {
        let is_quorum = matches!(self.config.upstream, Upstream::Quorum(_));
        for (index, rule) in self.config.lock_keys.iter().enumerate() {
            let Some((key, problem)) = find_rule_problem(rule, is_quorum) else { continue };
            let origin = self.diagnostics.lock_rule_origins.get(index).cloned().unwrap_or(SettingOrigin::Default);
            self.diagnostics.add_error_at(&origin, key, format!("the rule for '{}' {problem}", rule.pattern));
        }
    }

    fn read_lock_script(&mut self, node: &LocatedValue) -> Option<ScriptConfig> {
        let problems_before = self.diagnostics.problems.len();
        let script = self.read_list_entry(node, "lock_scripts", "sha1 = \"…\"", ScriptConfig::KEYS)?;
        if script.sha1 == ScriptConfig::default().sha1 && self.diagnostics.problems.len() == problems_before {
            let message = "is missing; use the SHA1 of the script's text, as 40 hexadecimal digits";
            self.diagnostics.add_error_at(&node.origin, "lock_scripts.sha1", message);
        }
        if script.value.max(script.ttl) > script.arguments || script.value == script.ttl {
            let message = "value and ttl must refer to two of the script's arguments; raise arguments, or correct them";
            self.diagnostics.add_error_at(&node.origin, "lock_scripts.arguments", message);
        }
        Some(script)
    }
}

fn known_keys() -> impl Iterator<Item = &'static str> + Clone {
    KEYS.iter().map(|key| key.name).chain(TABLE_VALUED_SETTINGS)
}

fn is_section(name: &str) -> bool {
    known_keys().any(|known| known.strip_prefix(name).is_some_and(|rest| rest.starts_with('.')))
}

fn unknown_key_message<'a>(name: &str, known: impl Iterator<Item = &'a str> + Clone) -> String {
    // A key in the wrong table, such as "shared" for "links.shared", is as common as a typo.
    let last = name.rsplit('.').next().unwrap_or(name);
    let elsewhere = known.clone().find(|candidate| candidate.rsplit('.').next() == Some(last));
    match suggest::closest_spelling(name, known).or(elsewhere) {
        Some(suggestion) => format!("unknown key; did you mean {suggestion}?"),
        None => "unknown key; `lockgate config dump --defaults` lists all keys".to_owned(),
    }
}

/// Whether Kubernetes may have generated this variable. A Service named lockgate yields `LOCKGATE_SERVICE_HOST` and others.
fn is_kubernetes_env_var(name: &str) -> bool {
    name.ends_with("_SERVICE_HOST")
        || name.contains("_SERVICE_PORT")
        || name.contains("_PORT_")
        || name.ends_with("_PORT")
}

/// The setting that does not fit the kind of its rule or the upstream, and what to do about it.
fn find_rule_problem(rule: &RuleConfig, is_quorum: bool) -> Option<(&'static str, &'static str)> {
    let caps_leases = rule.default_ttl.or(rule.max_ttl).or(rule.max_hold).is_some();
    Some(match () {
        () if rule.data && *rule != RuleConfig::for_data(&rule.pattern) => {
            ("lock_keys.data", "says that its keys are data, but has settings for locks; keep only match and data")
        }
        () if rule.detect == Some(true) && !rule.fair => {
            ("lock_keys.detect", "has detect without fair; set fair = true, or remove detect")
        }
        () if rule.detects() && is_quorum => (
            "lock_keys.detect",
            "would detect locks among data, which a quorum cannot do: it keeps data on one master and locks on all, so it has to \
             know a lock from its first command; name the lock keys, as in --fair 'orders:*', or set detect = false if the \
             servers hold nothing but locks",
        ),
        () if rule.owner.as_deref().is_some_and(|pointer| !is_json_pointer(pointer)) => (
            "lock_keys.owner",
            "has an owner that is no JSON pointer; write a / before each name, as in \"/Pull/URL\", and ~0 and ~1 for ~ and / in a name",
        ),
        () if rule.detects() && rule.owner.is_some() => {
            ("lock_keys.owner", "has owner, but its keys may be data; name the lock keys in a rule of their own")
        }
        () if !rule.set_acquires => return None,
        () if rule.detects() => (
            "lock_keys.set_acquires",
            "has set_acquires, but its keys may be data; name the lock keys in a rule of their own",
        ),
        () if is_quorum => (
            "lock_keys.set_acquires",
            "has set_acquires, but a quorum cannot protect a lock without an expiry; use one server, Sentinel or a cluster",
        ),
        () if rule.barge => ("lock_keys.set_acquires", "has both set_acquires and barge; remove one of them"),
        () if caps_leases => (
            "lock_keys.set_acquires",
            "has set_acquires, which keeps the client's expiry; remove default_ttl, max_ttl and max_hold",
        ),
        () => return None,
    })
}
