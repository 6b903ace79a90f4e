//! Takes the configuration to check from a running node, which may have got its upstream on its own command line.

use std::time::Duration;

use anyhow::{Context, bail};
use lockgate_config::url::Upstream;
use lockgate_config::{Config, ConfigSources, LiveConfig};
use lockgate_telemetry::log::print_error;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use redis::Value;

use crate::cli::args::ConnectArgs;
use crate::cli::client::{ServerTarget, ValueExt, error_text, lossy_text};
use crate::cli::config_flags::{allow_only, refuse_tls_flags};
use crate::cli::connect::{connect_urls, resolve_nodes_of, select_node};
use crate::cli::health::NodeHealth;
use crate::cli::locks::lacks_embedded_server;
use crate::cli::output::{CliResult, fail, load_node_config};

/// The beginnings of the names of the settings that the findings depend on. A password's file or command is not used on a node's word.
const COPIED_SETTINGS: [&str; 6] = ["upstream_tls.", "default_db", "data_dir", "failover.", "max_ttl", "wait_replicas"];
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
const MASKED_PASSWORD: &str = ":***@";

pub(super) enum Subject {
    Config(Box<Config>),
    /// The node cannot reach its upstream, and tells its configuration only while it can.
    Outage(Outage),
}

/// What a node says about the upstream that it cannot reach.
pub(super) struct Outage {
    pub node: ServerTarget,
    /// Empty if the node is on another machine and needs a login, which only the upstream can confirm.
    pub addresses: Vec<String>,
    pub cause: String,
}

/// The configuration of the node that a flag names; else the own, if it names an upstream; else that of a node that runs.
pub(super) fn find_subject(sources: &ConfigSources, connect: &ConnectArgs) -> CliResult<Subject> {
    let own = load_node_config(sources)?;
    let own_subject = || {
        refuse_tls_flags(&connect.tls)?;
        Ok(Subject::Config(Box::new(own.config.clone())))
    };
    let names_node = !connect.connect.is_empty() || sources.flags.listen.is_some();
    let names_upstream =
        own.file.is_some() || own.origins.contains_key("upstream") || own.config.upstream != Upstream::Embedded;
    if !names_node && (names_upstream || sources.flags.upstream.is_some()) {
        return own_subject();
    }
    let node = select_node(&resolve_nodes_of(&own.config, sources, connect)?).map_err(fail)?;
    if !names_node && connect_urls(sources, connect).is_empty() && node.check_alive(REPLY_TIMEOUT).is_err() {
        return own_subject();
    }
    allow_only(&sources.flags, &["config", "listen", "default-db"], "if the settings are those of a running node")?;
    let error = match read_config(&node, sources) {
        Ok(config) => {
            print_error(format_args!("note: checking the upstream of the Lockgate at {node}"));
            return Ok(Subject::Config(Box::new(config)));
        }
        Err(error) => error,
    };
    match read_outage(&node) {
        Some(outage) => Ok(Subject::Outage(outage)),
        // The embedded server needs no login, even if its node does.
        None if connect.connect.is_empty() && !lacks_embedded_server(&own.config) => own_subject(),
        None => Err(fail(format_args!(
            "cannot take the upstream from the Lockgate at {node}: {error:#}; give the --upstream or --config that it is started with"
        ))),
    }
}

fn read_outage(node: &ServerTarget) -> Option<Outage> {
    let reply = node.ask_health_in_outage(REPLY_TIMEOUT).ok()?;
    let Some(health) = NodeHealth::parse(&reply) else {
        let error = error_text(&reply)?;
        let text = error.strip_prefix("UNAVAILABLE ")?.trim_end_matches("; try again");
        let named = text.strip_suffix(')').and_then(|text| text.rsplit_once(" (upstream "));
        let addresses = named.iter().flat_map(|(_, addresses)| addresses.split(", ")).map(str::to_owned).collect();
        return Some(Outage {
            node: node.clone(),
            addresses,
            cause: named.map_or(text, |(cause, _)| cause).to_owned(),
        });
    };
    let unreachable = health.upstreams.into_iter().filter(|upstream| upstream.unreachable_ms.is_some());
    let addresses: Vec<String> = unreachable.map(|upstream| upstream.address).collect();
    (!addresses.is_empty()).then(|| Outage { node: node.clone(), addresses, cause: health.reasons.join("; ") })
}

fn read_config(node: &ServerTarget, sources: &ConfigSources) -> anyhow::Result<Config> {
    let reply = node.connect(REPLY_TIMEOUT)?.call(&[b"LOCK.CONFIG", b"GET", b"*"])?;
    if let Some(error) = error_text(&reply) {
        bail!(error);
    }
    let setting = |name: &str| reply.get(name).and_then(Value::as_bytes).map(lossy_text);
    let mut sources = sources.clone();
    let defaults = LiveConfig::default().formatted_settings();
    let is_copied = |name: &str| COPIED_SETTINGS.iter().any(|start| name.starts_with(start));
    for (name, default) in defaults.iter().filter(|(name, _)| is_copied(name)) {
        if let Some(value) = setting(name).filter(|value| value != default) {
            sources.environment.entry(format!("LOCKGATE_{}", name.replace('.', "__").to_uppercase())).or_insert(value);
        }
    }
    let has_password_source = ["FILE", "COMMAND"]
        .iter()
        .any(|source| sources.env_var(&format!("LOCKGATE_UPSTREAM_PASSWORD_{source}")).is_some());
    sources.flags.upstream = Some(unmask(&setting("upstream").context("it names none")?, node, has_password_source)?);
    let config = lockgate_config::load_for_subcommand(&sources)
        .map_err(|problems| anyhow::anyhow!(problems.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")))?;
    let config = LiveConfig::new(config.config);
    config.set(&Vec::from_iter(setting("lock_keys").map(|rules| ("lock_keys", rules))))?;
    Ok(config.read(Config::clone))
}

/// A node does not tell its password. The one with which this process has logged in stands in for it, if that is of the same user.
fn unmask(url: &str, node: &ServerTarget, has_password_source: bool) -> anyhow::Result<String> {
    let Some((start, rest)) = url.split_once(MASKED_PASSWORD) else { return Ok(url.to_owned()) };
    if has_password_source {
        return Ok(if start.ends_with("//") { format!("{start}{rest}") } else { format!("{start}@{rest}") });
    }
    let user = start.rsplit("//").next().filter(|user| !user.is_empty()).unwrap_or("default");
    let is_same_user = node.endpoint.user.as_deref().unwrap_or("default") == user;
    let password = node.endpoint.current_password().filter(|_| is_same_user);
    let password = password.with_context(|| format!("{url} needs a password"))?;
    Ok(format!("{start}:{}@{rest}", utf8_percent_encode(&password, NON_ALPHANUMERIC)))
}
