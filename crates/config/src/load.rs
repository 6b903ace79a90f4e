//! Merges the file, the environment and the flags into a validated [`Config`], or returns every problem with its location and fix.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use super::files::{read_acl, read_password, read_toml};
use super::keys::{Applies, KEYS, RULE_KEYS, SCRIPT_KEYS, VARIABLE_PREFIX, variable_of};
use super::tree::{ConfigProblem, Origin, TreeEntry, TreeNode, TreeValue, join_key, parse_file, parse_variable};
use super::warnings::collect_warnings;
use super::{
    ClientUserField, Config, Key, ListenerTlsConfig, Mode, RuleConfig, ScriptConfig, ScriptSha1, USER_LIMIT_KEYS,
    UpstreamTlsConfig, UserLimitsConfig, suggest, units,
};
use crate::text_file;
use crate::url::{Address, ClusterSeeds, Endpoint, Secret, Sentinels, Upstream, secret_warning};
use lockgate_acl::{Catalog, Dialect, Users};
use lockgate_core::domain::ReplicaRequirement;

/// Names the configuration file if `--config` is not given.
const CONFIG_FILE_VARIABLE: &str = "LOCKGATE_CONFIG";
/// The URL of the running Lockgate that subcommands connect to.
pub const CONNECT_VARIABLE: &str = "LOCKGATE_CONNECT";
/// Variables that `lockgate exec` sets for its command, which may itself be Lockgate. They are not settings.
const EXEC_VARIABLES: [&str; 3] = ["LOCKGATE_FENCE", "LOCKGATE_KEY", "LOCKGATE_OWNER"];
/// Makes Lockgate a plain proxy that forwards `LOCK.*` to the upstream unchanged.
const KILL_SWITCH_VARIABLE: &str = "DISABLE_ENHANCED_LOCKING";

/// Maximum length of a node ID, in bytes.
const MAX_NODE_ID_BYTES: usize = 64;

/// The command line flags that affect the configuration. `None` means that the flag was not given.
#[derive(Clone, Debug, Default)]
pub struct CliFlags {
    pub config: Option<PathBuf>,
    pub listen: Option<String>,
    pub admin: Option<String>,
    pub upstream: Option<String>,
}

/// The inputs from which the configuration is loaded.
#[derive(Clone, Debug, Default)]
pub struct ConfigSources {
    pub flags: CliFlags,
    /// The whole environment, because `${VAR}` may name any variable.
    pub environment: HashMap<String, String>,
}

impl ConfigSources {
    /// Combines the flags with this process's environment. Variables that are not valid UTF-8 are skipped.
    pub fn from_process(flags: CliFlags) -> Self {
        let text = |os: std::ffi::OsString| os.into_string().ok();
        let environment = std::env::vars_os().filter_map(|(name, value)| Some((text(name)?, text(value)?))).collect();
        ConfigSources { flags, environment }
    }
}

/// A validated configuration, with the origins of its values and any warnings.
#[derive(Clone, Debug)]
pub struct LoadedConfig {
    pub config: Config,
    /// The configuration file that was read, if any.
    pub file: Option<PathBuf>,
    /// The origin of each key that was set explicitly.
    pub origins: HashMap<&'static str, Origin>,
    /// Warnings about settings that are valid but probably unintended.
    pub warnings: Vec<String>,
}

impl LoadedConfig {
    /// Creates a problem for `key`, located where the key was set.
    pub fn problem(&self, key: &str, message: String) -> ConfigProblem {
        ConfigProblem {
            origin: self.origins.get(key).cloned().unwrap_or(Origin::Default),
            key: Some(key.to_owned()),
            message,
        }
    }
}

/// Loads and validates the configuration. Reports all problems, not only the first.
pub fn load(sources: &ConfigSources) -> Result<LoadedConfig, Vec<ConfigProblem>> {
    let (loaded, problems) = load_partial(sources);
    if problems.is_empty() { Ok(loaded) } else { Err(problems) }
}

/// [`load`] for further checks of an invalid configuration. Keys with a problem keep their defaults.
pub fn load_partial(sources: &ConfigSources) -> (LoadedConfig, Vec<ConfigProblem>) {
    let mut reader = ConfigReader::default();
    let file =
        sources.flags.config.clone().or_else(|| non_empty_variable(sources, CONFIG_FILE_VARIABLE).map(PathBuf::from));
    if let Some(path) = &file {
        let origin = match sources.flags.config {
            Some(_) => Origin::Flag("--config"),
            None => Origin::Environment(CONFIG_FILE_VARIABLE.to_owned()),
        };
        reader.read_file(path, origin, sources);
    }
    reader.read_environment(sources);
    reader.read_flags(&sources.flags);
    reader.validate();
    (LoadedConfig { config: reader.config, file, origins: reader.origins, warnings: reader.warnings }, reader.problems)
}

/// Reads an environment variable. An empty one counts as unset, because Compose files often leave variables empty.
fn non_empty_variable<'a>(sources: &'a ConfigSources, name: &str) -> Option<&'a str> {
    sources.environment.get(name).map(String::as_str).filter(|value| !value.is_empty())
}

#[derive(Default)]
struct ConfigReader {
    config: Config,
    origins: HashMap<&'static str, Origin>,
    problems: Vec<ConfigProblem>,
    warnings: Vec<String>,
    /// The source location of each `lock_keys` rule.
    rule_origins: Vec<Origin>,
    /// Options of the upstream URL that have no effect.
    ignored_options: Vec<&'static str>,
}

/// Replaces `lock_keys` or `lock_scripts` with an inline TOML value. The error is one sentence that includes the fix.
pub(super) fn set_list(config: &mut Config, name: &str, text: &str) -> Result<(), String> {
    let mut reader = ConfigReader { config: config.clone(), ..ConfigReader::default() };
    let node = parse_variable(name, text).map_err(|problem| format!("{name}: {}", problem.message))?;
    match name {
        "lock_scripts" => reader.apply_scripts(&node),
        _ => reader.apply_rules(&node),
    }
    match reader.problems.into_iter().next() {
        Some(ConfigProblem { key, message, .. }) => Err(format!("{}: {message}", key.as_deref().unwrap_or(name))),
        None => {
            *config = reader.config;
            Ok(())
        }
    }
}

impl ConfigReader {
    fn read_file(&mut self, path: &Path, named_by: Origin, sources: &ConfigSources) {
        match read_toml(path) {
            Ok(text) => match parse_file(path, &text, &|name| sources.environment.get(name).cloned()) {
                Ok(entries) => self.apply_table(&entries, ""),
                Err(problems) => self.problems.extend(problems),
            },
            Err(error) => self.problems.push(ConfigProblem { origin: named_by, key: None, message: error.to_string() }),
        }
    }

    fn read_environment(&mut self, sources: &ConfigSources) {
        let mut names: Vec<&String> =
            sources.environment.keys().filter(|name| name.starts_with(VARIABLE_PREFIX)).collect();
        names.sort();
        for name in names {
            if let Some(value) = non_empty_variable(sources, name) {
                self.apply_variable(name, value);
            }
        }
        self.read_kill_switch(sources);
    }

    /// Reads `DISABLE_ENHANCED_LOCKING`, a kill switch that turns Lockgate into a plain proxy without editing the file.
    fn read_kill_switch(&mut self, sources: &ConfigSources) {
        let Some(value) = non_empty_variable(sources, KILL_SWITCH_VARIABLE) else { return };
        let origin = Origin::Environment(KILL_SWITCH_VARIABLE.to_owned());
        match value.trim().to_ascii_lowercase().as_str() {
            "true" | "1" | "yes" | "on" => {
                (self.config.mode, self.config.forwards_lock_commands) = (Mode::Off, true);
                self.origins.insert("mode", origin);
                self.warnings.push(format!(
                    "{KILL_SWITCH_VARIABLE} is set: Lockgate is a plain proxy and forwards LOCK.* unchanged; unset it \
                     and restart to enable queuing"
                ));
            }
            "false" | "0" | "no" | "off" => {}
            _ => {
                let message = format!("invalid value '{value}'; use true or false");
                self.problems.push(ConfigProblem { origin, key: None, message });
            }
        }
    }

    fn apply_variable(&mut self, name: &str, value: &str) {
        if [CONFIG_FILE_VARIABLE, CONNECT_VARIABLE].contains(&name) || EXEC_VARIABLES.contains(&name) {
            return;
        }
        let key = name[VARIABLE_PREFIX.len()..].to_ascii_lowercase().replace("__", ".");
        let origin = Origin::Environment(name.to_owned());
        if matches!(key.as_str(), "lock_keys" | "lock_scripts" | "acl.limits") {
            match parse_variable(name, value) {
                Ok(node) if key == "acl.limits" => self.apply_limits(&node),
                Ok(node) if key == "lock_scripts" => self.apply_scripts(&node),
                Ok(node) => self.apply_rules(&node),
                Err(problem) => self.problems.push(problem),
            }
            return;
        }
        let is_known = KEYS.iter().any(|known| known.name == key);
        if is_known {
            let node = TreeNode { value: TreeValue::Text(value.to_owned()), origin: origin.clone() };
            self.apply_entry(&TreeEntry { name: key.clone(), origin, node }, &key);
        } else if let Some(suggestion) = suggest::nearest(&key, known_keys()) {
            let message = format!("unknown variable; did you mean {}?", variable_of(suggestion));
            self.problems.push(ConfigProblem { origin, key: None, message });
        } else if !is_from_kubernetes(name) {
            // Other software may use the same prefix, so an unknown variable is only a warning.
            self.warnings.push(format!("ignoring the unknown environment variable {name}"));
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
                let origin = Origin::Flag(flag);
                let node = TreeNode { value: TreeValue::Text(value.clone()), origin: origin.clone() };
                self.apply_entry(&TreeEntry { name: key.to_owned(), origin, node }, key);
            }
        }
    }

    fn apply_table(&mut self, entries: &[TreeEntry], prefix: &str) {
        for entry in entries {
            self.apply_entry(entry, &join_key(prefix, &entry.name));
        }
    }

    fn apply_entry(&mut self, entry: &TreeEntry, name: &str) {
        let node = &entry.node;
        if let ("upstream", TreeValue::Text(url)) = (name, &node.value) {
            self.ignored_options = Upstream::ignored_options(url);
        }
        if let Some(key) = KEYS.iter().find(|key| key.name == name) {
            match (key.set)(&mut self.config, &node.value) {
                Ok(()) => drop(self.origins.insert(key.name, node.origin.clone())),
                Err(message) => self.add_problem(&node.origin, name, message),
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
            self.add_problem(&node.origin, name, message);
        } else {
            let message = unknown_key_message(name, known_keys());
            self.add_problem(&entry.origin, name, message);
        }
    }

    fn apply_rules(&mut self, node: &TreeNode) {
        let TreeValue::List(items) = &node.value else {
            let message = format!("is {}; write [[lock_keys]] on a line and the rule's keys below", node.value.kind());
            return self.add_problem(&node.origin, "lock_keys", message);
        };
        let rules: Vec<(RuleConfig, Origin)> =
            items.iter().filter_map(|item| Some((self.read_rule(item)?, item.origin.clone()))).collect();
        (self.config.lock_keys, self.rule_origins) = rules.into_iter().unzip();
        self.origins.insert("lock_keys", node.origin.clone());
    }

    fn apply_scripts(&mut self, node: &TreeNode) {
        const NAME: &str = "lock_scripts";
        let TreeValue::List(items) = &node.value else {
            let message =
                format!("is {}; write [[lock_scripts]] on a line and the script's keys below", node.value.kind());
            return self.add_problem(&node.origin, NAME, message);
        };
        let mut scripts = Vec::new();
        for item in items {
            let problems_before = self.problems.len();
            let Some(script) = self.read_item(item, NAME, "sha1 = \"…\"", SCRIPT_KEYS, ScriptConfig::default())
            else {
                continue;
            };
            if script.sha1 == ScriptSha1([0; 20]) && self.problems.len() == problems_before {
                let message = "is missing; use the SHA1 of the script's text, as 40 hexadecimal digits".to_owned();
                self.add_problem(&item.origin, "lock_scripts.sha1", message);
            }
            if script.value.max(script.ttl) > script.arguments || script.value == script.ttl {
                let message =
                    "value and ttl must refer to two of the script's arguments; raise arguments, or correct them"
                        .to_owned();
                self.add_problem(&item.origin, "lock_scripts.arguments", message);
            }
            scripts.push(script);
        }
        self.config.lock_scripts = scripts;
        self.origins.insert(NAME, node.origin.clone());
    }

    fn apply_limits(&mut self, node: &TreeNode) {
        const NAME: &str = "acl.limits";
        let TreeValue::Table(users) = &node.value else {
            let message =
                format!("is {}; write [acl.limits.NAME] on a line and the user's limits below", node.value.kind());
            return self.add_problem(&node.origin, NAME, message);
        };
        for user in users {
            let name = join_key(NAME, &user.name);
            if let Some(limits) =
                self.read_item(&user.node, &name, "max_locks = 10", USER_LIMIT_KEYS, UserLimitsConfig::default())
            {
                self.config.acl.limits.insert(user.name.clone(), limits);
            }
        }
        self.origins.insert(NAME, node.origin.clone());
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
            self.add_problem(&node.origin, list, message);
            return None;
        };
        for entry in entries {
            let name = join_key(list, &entry.name);
            match keys.iter().find(|key| key.name == entry.name) {
                Some(key) => {
                    if let Err(message) = (key.set)(&mut item, &entry.node.value) {
                        self.add_problem(&entry.node.origin, &name, message);
                    }
                }
                None => {
                    let message = unknown_key_message(&entry.name, keys.iter().map(|key| key.name));
                    self.add_problem(&entry.origin, &name, message);
                }
            }
        }
        Some(item)
    }

    fn read_rule(&mut self, node: &TreeNode) -> Option<RuleConfig> {
        let problems_before = self.problems.len();
        let rule = self.read_item(node, "lock_keys", "match = \"orders:*\"", RULE_KEYS, RuleConfig::matching(""))?;
        if let (Some(small), Some(large)) = (rule.default_ttl, rule.max_ttl)
            && small > large
        {
            let (small, large) = (units::format_duration(small), units::format_duration(large));
            let message =
                format!("default_ttl ({small}) is longer than max_ttl ({large}); lower default_ttl or raise max_ttl");
            self.add_problem(&node.origin, "lock_keys.default_ttl", message);
        }
        // A misspelt or invalid `match` has already been reported.
        if rule.pattern.is_empty() && self.problems.len() == problems_before {
            let message = "is missing or empty; give a key pattern, such as match = \"orders:*\"".to_owned();
            self.add_problem(&node.origin, "lock_keys.match", message);
        }
        Some(rule)
    }

    /// Validates constraints that involve several keys.
    fn validate(&mut self) {
        self.load_password_file();
        self.check_secrets();
        for (small, large) in duration_conflicts(&self.config) {
            let key = if self.origins.contains_key(small.0) { small.0 } else { large.0 };
            self.add_problem(&self.origin(key), key, duration_conflict_message(small, large));
        }
        if let Some(id) = &self.config.nodes.id {
            // The node ID is stored in every lock value, so it must not contain that format's separators.
            let is_valid =
                id.len() <= MAX_NODE_ID_BYTES && id.bytes().all(|b| b.is_ascii_alphanumeric() || b"._-".contains(&b));
            if !is_valid {
                let message =
                    format!("invalid value '{id}'; use at most {MAX_NODE_ID_BYTES} letters, digits, '.', '_' and '-'");
                self.add_problem(&self.origin("nodes.id"), "nodes.id", message);
            }
        }
        match &self.config.upstream {
            Upstream::Embedded if self.config.wait_replicas != ReplicaRequirement::NotRequired => {
                let message = "needs replicas, but the embedded upstream has none; set upstream, or use 0".to_owned();
                self.add_problem(&self.origin("wait_replicas"), "wait_replicas", message);
            }
            Upstream::Embedded => {}
            Upstream::Standalone(endpoint) => {
                let endpoint = endpoint.clone();
                self.check_upstream(std::slice::from_ref(&endpoint.address), &endpoint);
            }
            Upstream::Sentinel(sentinels) => {
                let Sentinels { addresses, master, .. } = sentinels.clone();
                self.check_upstream(&addresses, &master);
            }
            Upstream::Quorum(members) => {
                let member_addresses: Vec<Address> =
                    members.endpoints.iter().map(|member| member.address.clone()).collect();
                let first = members.first().clone();
                self.check_upstream(&member_addresses, &first);
                if self.config.wait_replicas != ReplicaRequirement::NotRequired {
                    let message =
                        "is not supported on a quorum, where a majority of masters already has each lock; use \
                                0, or set upstream to one master with replicas"
                            .to_owned();
                    self.add_problem(&self.origin("wait_replicas"), "wait_replicas", message);
                }
                if self.config.links.shared == 0 {
                    let message =
                        "is 0 (relay mode), but a quorum must send writes on lock keys to every master; use 1 or more"
                            .to_owned();
                    self.add_problem(&self.origin("links.shared"), "links.shared", message);
                }
            }
            Upstream::Cluster(seeds) => {
                let ClusterSeeds { addresses, template } = seeds.clone();
                self.check_upstream(&addresses, &template);
            }
        }
        if let Some(Address::Tcp { host, .. }) = &self.config.admin
            && !is_loopback(host)
            && self.config.admin_token.is_none()
        {
            let message =
                "is open to the network, but admin_token is not set; set it, or use a loopback address".to_owned();
            self.add_problem(&self.origin("admin"), "admin", message);
        }
        self.check_tls();
        self.check_users();
        self.warn_about_risky_settings();
    }

    /// Rejects incomplete TLS settings, which would give a false sense of security.
    fn check_tls(&mut self) {
        let Config { listen_tls, tls, upstream_tls, upstream, .. } = &self.config;
        let mut errors: Vec<(&str, &str)> = Vec::new();
        match listen_tls {
            Some(Address::Unix(_)) => {
                errors.push(("listen_tls", "is a unix socket, which needs no TLS; use host:port"))
            }
            Some(_) if tls.cert.is_none() || tls.key.is_none() => {
                errors.push(("listen_tls", "needs a certificate; set tls.cert and tls.key, or \"off\""));
            }
            None if *tls != ListenerTlsConfig::default() => {
                let set = KEYS
                    .iter()
                    .map(|key| key.name)
                    .find(|name| name.starts_with("tls.") && self.origins.contains_key(name));
                errors.push((
                    set.unwrap_or("tls.cert"),
                    "is set, but there is no TLS listener; set listen_tls to the address for TLS clients",
                ));
            }
            _ => {}
        }
        if tls.client_user != ClientUserField::None && tls.client_ca.is_none() {
            errors.push(("tls.client_user", "needs a CA to verify client certificates; set tls.client_ca"));
        }
        if *upstream_tls != UpstreamTlsConfig::default() && !upstream.uses_tls() {
            errors
                .push(("upstream", "does not use TLS, but [upstream_tls] is set; use rediss://, or remove the table"));
        }
        if self.config.limits.proxy_protocol && self.config.limits.proxy_trusted.is_empty() {
            errors.push((
                "limits.proxy_protocol",
                "is true, but no proxy is trusted; list the load balancers in limits.proxy_trusted",
            ));
        }
        for (key, message) in errors {
            self.add_problem(&self.origin(key), key, message.to_owned());
        }
    }

    /// Parses the ACL rules at load time, because ignoring an invalid rule could grant access that it was meant to deny.
    fn check_users(&mut self) {
        let acl = &self.config.acl;
        let (key, name, text) = match &acl.file {
            Some(_) if !acl.users.0.is_empty() => {
                let message = "conflicts with acl.users; define the users in only one of them".to_owned();
                return self.add_problem(&self.origin("acl.file"), "acl.file", message);
            }
            Some(path) => match read_acl(path).and_then(|rules| text_file::to_utf8(path, rules)) {
                Ok(text) => ("acl.file", path.display().to_string(), text),
                Err(error) => return self.add_problem(&self.origin("acl.file"), "acl.file", error.to_string()),
            },
            None => ("acl.users", "acl.users".to_owned(), acl.users.text()),
        };
        if !acl.has_users() {
            return;
        }
        if let Some((before, _)) = text.split_once('\0') {
            let line = before.split('\n').count();
            self.warnings.push(format!("{name}:{line} has a zero byte, and all that follows it is ignored; remove it"));
        }
        let catalog = std::sync::Arc::new(Catalog::builtin());
        match Users::load(text.as_bytes(), &name, catalog, Dialect::NEWEST) {
            Err(errors) => {
                let message = format!("is invalid: {}", String::from_utf8_lossy(&errors));
                self.add_problem(&self.origin(key), key, message);
            }
            Ok(users) if users.allows_anonymous_full_access() => self.warnings.push(format!(
                "the user 'default' of {key} needs no password and has full access, and every new connection is that \
                 user; add a line `user default off`, or give it a password"
            )),
            Ok(_) => {}
        }
    }

    /// Validates the upstream's `addresses` and the credentials in `endpoint`.
    fn check_upstream(&mut self, addresses: &[Address], endpoint: &Endpoint) {
        let is_own =
            |address: &&Address| **address == self.config.listen && !matches!(address, Address::Tcp { port: 0, .. });
        if let Some(own) = addresses.iter().find(is_own) {
            let message = format!("is {own}, where Lockgate itself listens; use the address of the Redis behind it");
            self.add_problem(&self.origin("upstream"), "upstream", message);
        } else if endpoint.user.is_some() && endpoint.password.is_none() {
            let message = "has a user without a password; use redis://user:password@host or redis://:password@host, \
                        or set upstream_password_file"
                .to_owned();
            self.add_problem(&self.origin("upstream"), "upstream", message);
        }
    }

    fn load_password_file(&mut self) {
        const KEY: &str = "upstream_password_file";
        let Some(path) = self.config.upstream_password_file.clone() else { return };
        let error = match &mut self.config.upstream {
            Upstream::Embedded => {
                Some("is set, but the embedded upstream has no password; remove it, or set upstream".to_owned())
            }
            Upstream::Standalone(endpoint)
            | Upstream::Sentinel(Sentinels { master: endpoint, .. })
            | Upstream::Cluster(ClusterSeeds { template: endpoint, .. })
                if endpoint.password.is_some() =>
            {
                Some("is set, and the upstream's URL has a password too; keep one of them".to_owned())
            }
            Upstream::Standalone(endpoint)
            | Upstream::Sentinel(Sentinels { master: endpoint, .. })
            | Upstream::Cluster(ClusterSeeds { template: endpoint, .. }) => {
                read_password(&path).map(|password| endpoint.password = Some(password)).err()
            }
            Upstream::Quorum(members) if members.first().password.is_some() => {
                Some("is set, and the upstream's URL has a password too; keep one of them".to_owned())
            }
            Upstream::Quorum(members) => {
                let set_password = |password: String| {
                    members.endpoints.iter_mut().for_each(|member| member.password = Some(password.clone()));
                };
                read_password(&path).map(set_password).err()
            }
        };
        if let Some(message) = error {
            self.add_problem(&self.origin(KEY), KEY, message);
        }
    }

    /// Trims or warns about stray whitespace in secrets, such as a newline copied from a file.
    fn check_secrets(&mut self) {
        // No HTTP header can carry whitespace around a token.
        if let Some(Secret(token)) = &mut self.config.admin_token {
            match token.trim_start_matches('\u{feff}').trim_ascii() {
                // An empty token would match a request without one.
                "" => {}
                trimmed => *token = trimmed.to_owned(),
            }
        }
        // These two secrets are not trimmed, because the upstream and the other nodes may use exactly the same bytes.
        let password_key =
            if self.config.upstream_password_file.is_some() { "upstream_password_file" } else { "upstream" };
        let node_secret = self.config.nodes.secret.as_ref().map(|secret| secret.0.as_str());
        for (key, secret) in [(password_key, self.config.upstream.password()), ("nodes.secret", node_secret)] {
            self.warnings.extend(secret.and_then(secret_warning).map(|oddity| format!("{key}: {oddity}")));
        }
    }

    fn warn_about_risky_settings(&mut self) {
        let is_exposed = matches!(&self.config.listen, Address::Tcp { host, .. } if !is_loopback(host));
        let listen = &self.config.listen;
        if is_exposed && self.config.upstream == Upstream::Embedded {
            self.warnings.push(format!(
                "listen is {listen} and the embedded upstream has no password: any client that can reach this port \
                 has full access; use a firewall, or an upstream that requires passwords"
            ));
        }
        if is_exposed && self.config.trust_clients {
            self.warnings.push(format!(
                "listen is {listen} and trust_clients is true: any client that can reach this port gets the upstream \
                 URL's credentials"
            ));
        }
        if is_exposed {
            let message = match self.config.listen_tls {
                None => "set listen_tls and [tls], and keep listen on the loopback",
                Some(_) => "keep listen on the loopback, since listen_tls serves remote clients",
            };
            self.warnings.push(format!(
                "listen is {listen}, without TLS: passwords and data are readable on the network; {message}"
            ));
        }
        if !self.ignored_options.is_empty() {
            self.warnings.push(format!(
                "upstream: ignoring these options of client libraries: {}; timeouts and pool sizes are set in [links]",
                self.ignored_options.join(", ")
            ));
        }
        let advice = collect_warnings(&self.config, &self.origins, &self.rule_origins);
        self.warnings.extend(advice.iter().map(ToString::to_string));
        let unimplemented_keys: Vec<&str> = KEYS
            .iter()
            .filter(|key| key.applies == Applies::Later && self.origins.contains_key(key.name))
            .map(|key| key.name)
            .collect();
        if !unimplemented_keys.is_empty() {
            self.warnings.push(format!("these keys have no effect in this version: {}", unimplemented_keys.join(", ")));
        }
    }

    fn origin(&self, key: &str) -> Origin {
        self.origins.get(key).cloned().unwrap_or(Origin::Default)
    }

    fn add_problem(&mut self, origin: &Origin, key: &str, message: String) {
        self.problems.push(ConfigProblem { origin: origin.clone(), key: Some(key.to_owned()), message });
    }
}

type NamedDuration = (&'static str, std::time::Duration);

/// The pairs of settings in which the first duration exceeds the second, although it must not.
pub(super) fn duration_conflicts(config: &Config) -> Vec<(NamedDuration, NamedDuration)> {
    let pairs = [
        (("default_ttl", config.default_ttl), ("max_ttl", config.max_ttl)),
        (("links.retry_base", config.links.retry_base), ("links.retry_max", config.links.retry_max)),
        (("nodes.heartbeat", config.nodes.heartbeat), ("nodes.timeout", config.nodes.timeout)),
    ];
    pairs.into_iter().filter(|(small, large)| small.1 > large.1).collect()
}

/// The error message for one pair from [`duration_conflicts`].
pub(super) fn duration_conflict_message(
    (small, small_value): NamedDuration,
    (large, large_value): NamedDuration,
) -> String {
    let (small_value, large_value) = (units::format_duration(small_value), units::format_duration(large_value));
    format!("{small} ({small_value}) is longer than {large} ({large_value}); lower {small} or raise {large}")
}

fn known_keys() -> impl Iterator<Item = &'static str> + Clone {
    KEYS.iter().map(|key: &Key<Config>| key.name).chain(["lock_keys", "lock_scripts", "acl.limits"])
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

fn is_loopback(host: &str) -> bool {
    match host.parse::<std::net::IpAddr>() {
        Ok(address) => address.is_loopback(),
        Err(_) => host == "localhost",
    }
}

/// Kubernetes sets variables of this form for each Service, and a Service may well be named lockgate.
fn is_from_kubernetes(name: &str) -> bool {
    name.ends_with("_SERVICE_HOST")
        || name.contains("_SERVICE_PORT")
        || name == "LOCKGATE_PORT"
        || name.contains("_PORT_")
        || name.ends_with("_PORT")
}
