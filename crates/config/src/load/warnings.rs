//! Warnings about settings that are probably mistakes: an exposed listener, unreachable rules, capped durations and keys without
//! effect. None prevents startup.

use super::diagnostics::Diagnostics;
use super::rules::{find_bypassed_fair_rules, find_hiding_rules};
use crate::url::Upstream;
use crate::{Config, ConfigProblem, DeadlockModeConfig, KEYS, Mode, ReloadPolicy, RuleConfig, SettingOrigin, units};

const RESTART_GUARD_WARNING: std::time::Duration = std::time::Duration::from_secs(10 * 60);

pub(super) fn add_warnings(config: &Config, diagnostics: &mut Diagnostics) {
    let Diagnostics { origins, lock_rule_origins, ignored_url_options, warnings, .. } = diagnostics;
    warn_about_exposed_listener(config, warnings);
    warn_about_unsigned_messages(config, warnings);
    warn_about_long_guard(config, origins.get("failover.strict"), warnings);
    if !ignored_url_options.is_empty() {
        warnings.push(format!(
            "upstream: ignoring these options of client libraries: {}; timeouts and pool sizes are set in [links]",
            ignored_url_options.join(", ")
        ));
    }
    let default = Config::default();
    for (key, reason) in ineffective_settings(config) {
        // A key set to its default is not reported: `config dump --defaults` produces a file that sets every key.
        let is_default = KEYS.iter().any(|known| known.name == key && (known.has_same_value)(config, &default));
        // The systemd unit and container images set `data_dir` through the environment, whatever the upstream is.
        let is_set_by_deployment =
            |origin: &SettingOrigin| key == "data_dir" && matches!(origin, SettingOrigin::Environment(_));
        if let Some(origin) = origins.get(key).filter(|origin| !is_default && !is_set_by_deployment(origin)) {
            let message = format!("has no effect because {reason}");
            warnings.push(ConfigProblem::new(Some(origin), key, message).to_string());
        }
    }
    warn_about_lock_rules(config, lock_rule_origins, warnings);
    let unimplemented =
        KEYS.iter().filter(|key| key.reload_policy == ReloadPolicy::Never && origins.contains_key(key.name));
    let unimplemented: Vec<&str> = unimplemented.map(|key| key.name).collect();
    if !unimplemented.is_empty() {
        warnings.push(format!("these keys have no effect in this version: {}", unimplemented.join(", ")));
    }
}

fn warn_about_long_guard(config: &Config, origin: Option<&SettingOrigin>, warnings: &mut Vec<String>) {
    if let Some(wait) = config.restart_guard().filter(|wait| *wait > RESTART_GUARD_WARNING) {
        let message = format!(
            "would stop LOCK.* grants for {} after a double failure, which is too long for most applications; lower max_ttl, also \
             in the rules, and renew longer holds with KEEPALIVE",
            humantime::format_duration(wait)
        );
        warnings.push(ConfigProblem::new(origin, "failover.strict", message).to_string());
    }
}

fn warn_about_unsigned_messages(config: &Config, warnings: &mut Vec<String>) {
    if config.upstream_password_command.is_some() && config.nodes.secret.signs_with_default() {
        let warning = "node messages are not signed, because each node may get another token from \
                       upstream_password_command; set the same nodes.secret on all nodes";
        warnings.push(warning.to_owned());
    }
    if config.nodes.secret.0.len() > 1 && config.nodes.secret.0.iter().any(|secret| secret.0.is_empty()) {
        let warning = "nodes.secret has an empty entry, so nodes without a secret are accepted too; remove the entry \
                       once all nodes sign with the new secret";
        warnings.push(warning.to_owned());
    }
}

fn warn_about_exposed_listener(config: &Config, warnings: &mut Vec<String>) {
    let listen = &config.listen;
    if !listen.is_network_reachable() {
        return;
    }
    if config.upstream == Upstream::Embedded && !config.acl.has_users() {
        let (effect, fix) = match config.protected_mode {
            true => ("clients from other machines are refused", "define acl.users, or set protected_mode = false"),
            false => (
                "any client that can reach this port has full access",
                "use a firewall, or an upstream that requires passwords",
            ),
        };
        warnings.push(format!("listen is {listen} and the embedded upstream has no password: {effect}; {fix}"));
    }
    if config.trust_clients {
        warnings.push(format!(
            "listen is {listen} and trust_clients is true: any client that can reach this port gets the upstream \
             URL's credentials"
        ));
    }
    let fix = match config.listen_tls {
        None => "set listen_tls and [tls], and keep listen on the loopback",
        Some(_) => "keep listen on the loopback, since listen_tls serves remote clients",
    };
    warnings.push(format!("listen is {listen}, without TLS: passwords and data are readable on the network; {fix}"));
}

/// The keys that another setting makes ineffective, each with the reason and the fix.
fn ineffective_settings(config: &Config) -> impl Iterator<Item = (&'static str, &'static str)> {
    let no_admin = config.admin.is_none().then_some("admin is \"off\"; give admin an address, or remove this key");
    let external =
        (config.upstream != Upstream::Embedded).then_some("upstream is set; only the embedded server uses it");
    let no_detection = (config.deadlock.mode != DeadlockModeConfig::Detect)
        .then_some("deadlock.mode is not \"detect\"; change the mode, or remove this key");
    let no_proxy =
        (!config.limits.proxy_protocol).then_some("limits.proxy_protocol is false; enable it, or remove this key");
    let no_ca = config.tls.client_ca.is_none().then_some("tls.client_ca is not set; set it, or remove this key");
    let no_audit = config.audit.file.is_none().then_some("audit.file is not set; set it, or remove this key");
    let no_recovery = match config.upstream {
        Upstream::Quorum(_) => Some("a quorum keeps each lock on a majority and needs no recovery; remove this key"),
        _ => (!config.failover.reclaim).then_some("failover.reclaim is false; enable it, or remove this key"),
    };
    let has_own_guard = matches!(config.upstream, Upstream::Quorum(_))
        .then_some("a quorum has no failover, and a restart guard of its own; remove this key");
    let keys = [
        ("admin_token", no_admin),
        ("admin_benchmark", no_admin),
        ("data_dir", external),
        ("failover.grace", no_recovery),
        ("failover.memory", no_recovery),
        ("failover.strict", has_own_guard),
        ("deadlock.victim", no_detection),
        ("limits.proxy_trusted", no_proxy),
        ("tls.client_crl", no_ca),
        ("audit.max_size", no_audit),
        ("audit.keep", no_audit),
        ("audit.on_failure", no_audit),
    ];
    keys.into_iter().filter_map(|(key, reason)| Some((key, reason?)))
}

/// Warns about `lock_keys` rules that are unreachable or have ineffective settings. `rule_origins` has each rule's location.
fn warn_about_lock_rules(config: &Config, rule_origins: &[SettingOrigin], warnings: &mut Vec<String>) {
    let hiding_rules = find_hiding_rules(&config.lock_keys);
    let bypassed_fair_rules = find_bypassed_fair_rules(&config.lock_keys);
    let label = |index: usize| match rule_origins.get(index) {
        Some(SettingOrigin::File { line, .. }) => format!("the rule in line {line}"),
        Some(SettingOrigin::Flag(flag)) => format!("the rule of {flag}"),
        _ => format!("rule {}", index + 1),
    };
    for (index, rule) in config.lock_keys.iter().enumerate() {
        let mut warn = |key: &str, message: String| {
            warnings
                .push(ConfigProblem::new(rule_origins.get(index), &format!("lock_keys.{key}"), message).to_string());
        };
        if let Some(earlier) = hiding_rules[index] {
            let cause = match &config.lock_keys[earlier].pattern {
                same if *same == rule.pattern => "matches the same keys first; keep one of them".to_owned(),
                wider => format!("('{wider}') matches all its keys first; put this one before it"),
            };
            warn("match", format!("'{}' is unreachable: {} {cause}", rule.pattern, label(earlier)));
        } else if let Some(later) = bypassed_fair_rules[index]
            // With the same pattern, that rule is reported as unreachable.
            && config.lock_keys[later].pattern != rule.pattern
        {
            let message = format!(
                "'{}' is not served in order, because it hides its keys from {} ('{}'); add fair = true to it",
                rule.pattern,
                label(later),
                config.lock_keys[later].pattern
            );
            warn("match", message);
        }
        if let Some(wait) = rule.wait.filter(|wait| *wait > config.max_wait.longest()) {
            let wait = units::format_duration(wait);
            let max_wait = units::format_duration(config.max_wait.longest());
            warn("wait", format!("is {wait}, but is capped at max_wait ({max_wait}); lower it, or raise max_wait"));
        }
        if let Some((key, message)) = ineffective_rule_setting(rule) {
            warn(key, message.to_owned());
        }
    }
}

/// Finds a setting that has no effect because of another setting in the same rule. Returns its name and the warning.
fn ineffective_rule_setting(rule: &RuleConfig) -> Option<(&'static str, &'static str)> {
    let barges = "has no effect because barge forwards SET NX as a plain command; keep one of them";
    let needs_wait = "has no effect without a wait; set one, or remove this key";
    match rule.wait {
        _ if !rule.fair && rule.fair_hold != RuleConfig::default().fair_hold => {
            Some(("fair_hold", "has no effect without fair; set fair = true, or remove this key"))
        }
        Some(_) if rule.barge => Some(("wait", barges)),
        Some(_) if rule.mode == Mode::Off => Some(("wait", "has no effect because the rule's mode is \"off\"")),
        Some(_) if rule.percent == 0 => {
            Some(("wait", "has no effect because percent is 0, so the rule applies to no key"))
        }
        None if rule.barge && rule.poll_ticket.is_some() => Some(("poll_ticket", barges)),
        None if rule.wait_while_holding => Some(("wait_while_holding", needs_wait)),
        None if !rule.yields => Some(("yield", needs_wait)),
        _ => None,
    }
}
