//! Which Lockgate nodes a subcommand connects to.

use std::sync::{Arc, mpsc};
use std::time::Duration;

use super::args::{ConnectArgs, ConnectTlsArgs};
use super::client::ServerTarget;
use super::config_flags::refuse_tls_flags;
use super::output::{CliResult, fail, load_config, usage_error};
use super::ping::{check_lockgate_alive, wildcard_to_loopback};
use anyhow::anyhow;
use lockgate_config::url::{Endpoint, parse_node_list};
use lockgate_config::{CONNECT_URL_ENV_VAR, Config, ConfigSources, UpstreamTlsConfig};
use lockgate_tls::ClientTls;

/// How long a node may take to answer when one of several is selected.
const SELECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a node is asked alone before the next is asked too.
const STAGGER: Duration = Duration::from_millis(250);

/// The values of `--connect`, or else that of `LOCKGATE_CONNECT`, unless another flag says where to go.
pub(super) fn connect_urls<'a>(sources: &'a ConfigSources, connect: &'a ConnectArgs) -> Vec<&'a str> {
    match connect.connect.is_empty() && sources.flags.listen.is_none() && sources.flags.upstream.is_none() {
        true => sources.env_var(CONNECT_URL_ENV_VAR).into_iter().collect(),
        false => connect.connect.iter().map(String::as_str).collect(),
    }
}

/// The nodes in [`connect_urls`], or else the configured listen address; never empty. Their certificates are verified against
/// `--connect-ca`, or else the system trust store. The configuration is read only if it is needed or named by a flag.
pub(super) fn resolve_nodes(sources: &ConfigSources, connect: &ConnectArgs) -> CliResult<Vec<ServerTarget>> {
    let needs_config = connect_urls(sources, connect).is_empty() || sources.flags.config.is_some();
    let config = if needs_config { load_config(sources)?.config } else { Config::default() };
    resolve_nodes_of(&config, sources, connect)
}

/// Like [`resolve_nodes`], for a caller that has read the configuration. A pipe can be read only once.
pub(super) fn resolve_nodes_of(
    config: &Config,
    sources: &ConfigSources,
    connect: &ConnectArgs,
) -> CliResult<Vec<ServerTarget>> {
    let endpoints = match &connect_urls(sources, connect)[..] {
        [] => vec![Endpoint::from_address(wildcard_to_loopback(config.listen.clone()))],
        _ if sources.flags.listen.is_some() => return Err(usage_error("--listen has no effect with --connect")),
        urls => parse_node_list(urls).map_err(|error| usage_error(&error.to_string()))?,
    };
    let ConnectTlsArgs { connect_ca: ca, connect_cert: cert, connect_key: key } = connect.tls.clone();
    let settings = UpstreamTlsConfig { ca, cert, key, ..UpstreamTlsConfig::default() };
    let uses_tls = endpoints.iter().any(|endpoint| endpoint.is_tls);
    if !uses_tls {
        refuse_tls_flags(&connect.tls)?;
    }
    let tls = uses_tls.then(|| ClientTls::load(&settings)).transpose().map_err(fail)?;
    let to_target = |endpoint: Endpoint| ServerTarget { tls: tls.clone().filter(|_| endpoint.is_tls), endpoint };
    Ok(endpoints.into_iter().map(to_target).collect())
}

/// The first of `nodes` that answers. A single node is returned unasked.
pub(super) fn select_node(nodes: &[ServerTarget]) -> anyhow::Result<ServerTarget> {
    match nodes {
        [node] => Ok(node.clone()),
        _ => ask_any_node(nodes, |node| check_lockgate_alive(node, SELECT_TIMEOUT).map(|()| node.clone())),
    }
}

/// The first success of `ask` on any of `nodes`, or else all its errors. The nodes are asked in order, without waiting for one that hangs.
pub(super) fn ask_any_node<T: Send + 'static>(
    nodes: &[ServerTarget],
    ask: impl Fn(&ServerTarget) -> anyhow::Result<T> + Send + Sync + 'static,
) -> anyhow::Result<T> {
    let ask = Arc::new(ask);
    let (sender, answers) = mpsc::channel();
    let mut unasked = nodes.iter().cloned();
    let mut failures = Vec::new();
    while failures.len() < nodes.len() {
        if let Some(node) = unasked.next() {
            let ask = ask.clone();
            let sender = sender.clone();
            std::thread::Builder::new().spawn(move || drop(sender.send(ask(&node))))?;
        }
        match answers.recv_timeout(STAGGER) {
            Ok(Ok(success)) => return Ok(success),
            Ok(Err(error)) => failures.push(error.to_string()),
            Err(_) => {}
        }
    }
    Err(anyhow!(failures.join("; ")))
}
