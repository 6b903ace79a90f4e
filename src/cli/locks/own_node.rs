//! Imports directly into the upstream. Only a node can protect a lock, so the command runs one of its own meanwhile. When that stops, a
//! running node takes its locks over, or else the next one that starts.

use std::io::Read;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use lockgate_config::Config;
use lockgate_config::url::Upstream;
use lockgate_core::domain::Db;
use lockgate_engine::LockReply;
use lockgate_proxy::session::run_as_service;
use lockgate_proxy::{ProxyHandle, start_without_clients};
use lockgate_resp::commands::lock_args::LockCommand;
use lockgate_telemetry::events::EventClient;
use lockgate_upstream::router::Router;

use super::import::{Importer, import_locks};
use crate::app::prepare_upstream;
use crate::cli::output::{CliResult, fail};
use crate::cli::upstream::resolve_master;

/// How long the node waits for the others to answer its announcement.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(1);
const DISCOVERY_POLL_INTERVAL: Duration = Duration::from_millis(5);

struct OwnNode {
    proxy: ProxyHandle,
    router: Rc<Router>,
    db: Db,
}

pub(super) fn import_directly(input: Box<dyn Read>, config: &Config, db: Db) -> CliResult {
    let mut config = config.clone();
    if config.upstream == Upstream::Embedded {
        config.upstream = Upstream::Standalone(resolve_master(&config, None).map_err(fail)?.endpoint);
    }
    // These belong to the node whose configuration this may be.
    (config.nodes.id, config.nodes.announce, config.events.webhook, config.health.webhook) = Default::default();
    let config = Arc::new(config);
    let (_, masters) = prepare_upstream(&config).map_err(fail)?;
    let running = start_without_clients(config.clone(), masters).map_err(fail)?;
    let proxy = running.handle();
    let imported = running.handle().block_on(async |router| {
        let mut node = OwnNode { proxy, router, db };
        node.meet_peers().await?;
        import_locks(input, &mut node, &config.limits).await?;
        node.ensure_registered()
    });
    running.drain(Duration::ZERO, true);
    imported.map_err(fail)?
}

impl OwnNode {
    /// The other nodes find the locks through the roster.
    fn ensure_registered(&self) -> CliResult {
        let report = self.proxy.lock_service().upstream_health().health_report();
        match report.reasons.iter().find(|reason| reason.code == "no_register" && reason.message.contains("NOPERM")) {
            Some(reason) => Err(fail(format!("the nodes could not be told of these locks: {}", reason.message))),
            None => Ok(()),
        }
    }

    /// Fails if the running nodes would not take the locks over.
    async fn meet_peers(&self) -> CliResult {
        let membership = self.proxy.lock_service().membership();
        let met = async {
            while !membership.has_met_peers() {
                tokio::time::sleep(DISCOVERY_POLL_INTERVAL).await;
            }
        };
        let _ = tokio::time::timeout(DISCOVERY_TIMEOUT, met).await;
        let report = self.proxy.lock_service().upstream_health().health_report();
        if membership.is_alone() && report.reasons.iter().any(|reason| reason.code == "other_secret") {
            return Err(fail(
                "the running nodes have another nodes.secret, so they could not protect these locks; give their --config, or \
                 import through one with --connect",
            ));
        }
        Ok(())
    }
}

impl Importer for OwnNode {
    async fn import(&mut self, command: &[&[u8]]) -> CliResult<Result<bool, String>> {
        let command = match LockCommand::parse(command) {
            Ok(command) => command,
            Err(error) => return Ok(Err(error.to_string())),
        };
        let client = EventClient::new(0, b"(import)");
        Ok(match run_as_service(self.proxy.lock_service().clone(), &self.router, self.db, client, command).await {
            LockReply::Error(line) => Err(line.to_string()),
            reply => Ok(reply != LockReply::Nil),
        })
    }
}
