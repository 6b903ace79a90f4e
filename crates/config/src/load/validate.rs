//! Checks the constraints that involve several keys or other files.

use std::sync::Arc;
use std::time::Duration;

use super::diagnostics::Diagnostics;
use crate::PasswordError;
use crate::files::read_normalized_acl;
use crate::units::format_duration;
use crate::url::{Address, Password, RotatingPassword, Secret, Upstream, secret_format_warning};
use crate::{
    AclConfig, CertUserField, Config, KEYS, ListenerTlsConfig, PasswordSource, TerraformConfig, UpstreamTlsConfig,
    text_file,
};
use lockgate_acl::{Catalog, Dialect, Users};
use lockgate_core::domain::ReplicaRequirement;

const MAX_NODE_ID_BYTES: usize = 64;

/// Checks constraints across settings. Also changes `config`: reads the password and trims the admin token.
pub(super) fn validate(config: &mut Config, diagnostics: &mut Diagnostics) {
    if let Some(source) = PasswordSource::of_config(config)
        && let Err(error) = load_password(config, &source)
    {
        diagnostics.add_error(source.setting(), error.to_string());
    }
    check_terraform(config, diagnostics);
    check_secret_whitespace(config, diagnostics);
    for ([small, large], message) in duration_order_errors(config) {
        diagnostics.add_error(if diagnostics.origins.contains_key(small) { small } else { large }, message);
    }
    // The node ID is stored in every lock value, so it must not contain that format's separators.
    if let Some(id) = &config.nodes.id
        && (id.len() > MAX_NODE_ID_BYTES || !id.bytes().all(|b| b.is_ascii_alphanumeric() || b"._-".contains(&b)))
    {
        let message =
            format!("invalid value '{id}'; use at most {MAX_NODE_ID_BYTES} letters, digits, '.', '_' and '-'");
        diagnostics.add_error("nodes.id", message);
    }
    check_upstream(config, diagnostics);
    if config.admin.as_ref().is_some_and(Address::is_network_reachable) && config.admin_token.is_none() {
        let message = "is open to the network, but admin_token is not set; set it, or use a loopback address";
        diagnostics.add_error("admin", message);
    }
    check_tls(config, diagnostics);
    check_acl_users(&config.acl, diagnostics);
}

fn load_password(config: &mut Config, source: &PasswordSource) -> Result<(), PasswordError> {
    if config.upstream_password_file.is_some() && config.upstream_password_command.is_some() {
        return Err(PasswordError::TwoSources);
    }
    if config.upstream == Upstream::Embedded {
        return Err(PasswordError::EmbeddedUpstream);
    }
    if config.upstream.password().is_some() {
        return Err(PasswordError::AlsoInUrl);
    }
    source.read().map(|password| config.upstream.set_password(&Password::Rotating(RotatingPassword::new(password))))
}

fn check_terraform(config: &Config, diagnostics: &mut Diagnostics) {
    let TerraformConfig { token, state_url, state_dir } = &config.terraform;
    let store = if state_url.is_some() { "terraform.state_url" } else { "terraform.state_dir" };
    if state_url.is_some() && state_dir.is_some() {
        diagnostics.add_error(store, "is set, and so is terraform.state_dir; keep one of them");
    } else if token.is_none() && (state_url.is_some() || state_dir.is_some()) {
        diagnostics.add_error(store, "is set without terraform.token; set that, because a state contains secrets");
    }
    if token.is_some() && *token == config.admin_token {
        diagnostics.add_error("terraform.token", "is the admin_token, which allows everything; choose another");
    }
}

/// Trims or warns about stray whitespace in secrets, such as a newline copied from a file.
fn check_secret_whitespace(config: &mut Config, diagnostics: &mut Diagnostics) {
    // The admin token is trimmed, because HTTP strips whitespace around a header value.
    if let Some(Secret(token)) = &mut config.admin_token {
        match token.trim_start_matches('\u{feff}').trim_ascii() {
            // A blank token stays untrimmed, because an empty one would authorize requests that have no token.
            "" => {}
            trimmed => *token = trimmed.to_owned(),
        }
    }
    // The upstream password and the node secret only get a warning: Redis or other nodes may expect the whitespace too.
    let password_key = PasswordSource::of_config(config).map_or("upstream", |source| source.setting());
    let password = config.upstream.password().map(Password::current);
    let node_secrets = config.nodes.secret.0.iter().map(|secret| ("nodes.secret", Some(secret.0.as_str())));
    for (key, secret) in std::iter::once((password_key, password.as_deref())).chain(node_secrets) {
        diagnostics.warnings.extend(secret.and_then(secret_format_warning).map(|warning| format!("{key}: {warning}")));
    }
}

/// Checks that `default_ttl <= max_ttl`, and similar pairs. Returns both setting names and an error message for each violation.
pub(crate) fn duration_order_errors(config: &Config) -> Vec<([&'static str; 2], String)> {
    let pairs = [
        (("default_ttl", config.default_ttl), ("max_ttl", config.lease_limit().unwrap_or(Duration::MAX))),
        (("links.retry_base", config.links.retry_base), ("links.retry_max", config.links.retry_max)),
        (("nodes.heartbeat", config.nodes.heartbeat), ("nodes.timeout", config.nodes.timeout)),
    ];
    pairs.into_iter().filter_map(|(min, max)| Some(([min.0, max.0], duration_order_error(min, max)?))).collect()
}

/// The error message if the first key's duration exceeds the second's.
pub(super) fn duration_order_error((small, value): (&str, Duration), (large, max): (&str, Duration)) -> Option<String> {
    (value > max).then(|| {
        let value = format_duration(value);
        let max = format_duration(max);
        format!("{small} ({value}) is longer than {large} ({max}); lower {small} or raise {large}")
    })
}

fn check_upstream(config: &Config, diagnostics: &mut Diagnostics) {
    let Config { upstream, listen, .. } = config;
    let waits_for_replicas = config.wait_replicas != ReplicaRequirement::NotRequired;
    if upstream.addresses().contains(&listen) && !matches!(listen, Address::Tcp { port: 0, .. }) {
        let message = format!("is {listen}, where Lockgate itself listens; use the address of the Redis behind it");
        diagnostics.add_error("upstream", message);
    } else if upstream.endpoint().is_some_and(|endpoint| endpoint.user.is_some() && endpoint.password.is_none()) {
        let message = "has a user without a password; use redis://user:password@host or redis://:password@host, \
                       or set upstream_password_file";
        diagnostics.add_error("upstream", message);
    }
    if *upstream == Upstream::Embedded && waits_for_replicas {
        let message = "needs replicas, but the embedded upstream has none; set upstream, or use 0";
        diagnostics.add_error("wait_replicas", message);
    }
    let is_quorum = matches!(upstream, Upstream::Quorum(_));
    if is_quorum && waits_for_replicas {
        let message = "is not supported on a quorum, where a majority of masters already has each lock; use \
                       0, or set upstream to one master with replicas";
        diagnostics.add_error("wait_replicas", message);
    }
    if config.failover.strict && !config.failover.reclaim && !is_quorum {
        diagnostics
            .add_error("failover.strict", "needs failover.reclaim to see a failover; enable that, or remove this key");
    }
    if is_quorum && config.links.shared == 0 {
        let message = "is 0 (relay mode), but a quorum must send writes on lock keys to every master; use 1 or more";
        diagnostics.add_error("links.shared", message);
    }
}

/// Client libraries send no `SELECT` for database 0, so only the operator can say that such clients belong in the URL's database.
pub(super) fn check_default_db(config: &Config, diagnostics: &mut Diagnostics) {
    let db = config.upstream.db();
    let is_invalid = diagnostics.problems.iter().any(|problem| problem.key.as_deref() == Some("default_db"));
    if db != 0 && config.default_db.is_none() && !is_invalid {
        let message = format!(
            "names database {db}, but clients that send no SELECT expect database 0; set default_db = {db} to keep starting \
             them in database {db}, or set it to 0"
        );
        diagnostics.add_error("upstream", message);
    }
}

/// Rejects incomplete TLS settings, which would give a false sense of security.
fn check_tls(config: &Config, diagnostics: &mut Diagnostics) {
    let Config { listen_tls, tls, upstream_tls, upstream, limits, .. } = config;
    match listen_tls {
        Some(Address::Unix(_)) => {
            diagnostics.add_error("listen_tls", "is a unix socket, which needs no TLS; use host:port")
        }
        Some(_) if tls.cert.is_none() || tls.key.is_none() => {
            diagnostics.add_error("listen_tls", "needs a certificate; set tls.cert and tls.key, or \"off\"");
        }
        None if *tls != ListenerTlsConfig::default() => {
            let set =
                KEYS.iter().find(|key| key.name.starts_with("tls.") && diagnostics.origins.contains_key(key.name));
            let message = "is set, but there is no TLS listener; set listen_tls to the address for TLS clients";
            diagnostics.add_error(set.map_or("tls.cert", |key| key.name), message);
        }
        _ => {}
    }
    if tls.client_user != CertUserField::None && tls.client_ca.is_none() {
        diagnostics.add_error("tls.client_user", "needs a CA to verify client certificates; set tls.client_ca");
    }
    if *upstream_tls != UpstreamTlsConfig::default() && !upstream.uses_tls() {
        let message = "does not use TLS, but [upstream_tls] is set; use rediss://, or remove the table";
        diagnostics.add_error("upstream", message);
    }
    if limits.proxy_protocol && limits.proxy_trusted.is_empty() {
        let message = "is true, but no proxy is trusted; list the load balancers in limits.proxy_trusted";
        diagnostics.add_error("limits.proxy_protocol", message);
    }
}

/// Parses the ACL rules at load time, because ignoring an invalid rule could grant access that it was meant to deny.
fn check_acl_users(acl: &AclConfig, diagnostics: &mut Diagnostics) {
    let (key, name, text) = match &acl.file {
        Some(_) if !acl.users.0.is_empty() => {
            return diagnostics.add_error("acl.file", "conflicts with acl.users; define the users in only one of them");
        }
        Some(path) => match read_normalized_acl(path).and_then(|rules| text_file::to_utf8(path, rules)) {
            Ok(text) => ("acl.file", path.display().to_string(), text),
            Err(error) => return diagnostics.add_error("acl.file", error.to_string()),
        },
        None if acl.has_users() => ("acl.users", "acl.users".to_owned(), acl.users.text()),
        None => return,
    };
    match Users::from_acl_file(text.as_bytes(), &name, Arc::new(Catalog::builtin()), Dialect::NEWEST) {
        Err(errors) => diagnostics.add_error(key, format!("is invalid: {}", String::from_utf8_lossy(&errors))),
        Ok(users) if users.allows_anonymous_full_access() => diagnostics.warnings.push(format!(
            "the user 'default' of {key} needs no password and has full access, and every new connection is that \
             user; change its line to `user default off`, or give it a password"
        )),
        Ok(users) if !users.iter().any(|user| user.is_enabled()) => {
            diagnostics.warnings.push(format!("{key} has no user that is on, so no client can log in; add one"));
        }
        Ok(_) => {}
    }
}
