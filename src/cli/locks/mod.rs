//! `lockgate locks`: lists, exports, imports and force-releases locks, on the upstream or through a node, shows their
//! history and profile, changes their queues, and freezes locks.

mod acquire;
mod bulk_force;
mod detected;
mod direct;
mod end_guard;
mod forget;
mod freezes;
mod history;
mod import;
mod listing;
mod node;
mod own_node;
mod profile;
mod queue;
mod record;
mod rivals;
mod steps;

use super::args::{ConnectArgs, LocksCommand};
use super::client::ServerTarget;
use super::config_flags::{allow_only, refuse_tls_flags};
use super::connect::{connect_urls, resolve_nodes, resolve_nodes_of, select_node};
use super::direct::REPLY_TIMEOUT;
use super::output::{CliResult, fail, load_config};
use super::upstream::{MasterConnections, resolve_master};
use detected::DetectedLocks;
use direct::{DirectHolds, DirectLocks};
use futures_util::FutureExt;
use listing::{LockPrinter, OutputFormat};
use lockgate_config::url::Upstream;
use lockgate_config::{Config, ConfigSources};
use lockgate_telemetry::log::print_error;
use lockgate_upstream::embedded;
use node::NodeLocks;

pub(super) fn run_locks_command(sources: &ConfigSources, connect: &ConnectArgs, command: &LocksCommand) -> CliResult {
    use LocksCommand::{Export, Force, Import, List};
    let through_node = |resolve: &dyn Fn() -> CliResult<Vec<ServerTarget>>| {
        allow_only(&sources.flags, &["config", "listen"], "through a node, which has its own settings")?;
        run_through_node(&resolve()?, command)
    };
    let names_node = !connect.connect.is_empty() || sources.flags.listen.is_some();
    if names_node || !matches!(command, List { .. } | Force { .. } | Export { .. } | Import { .. }) {
        return through_node(&|| resolve_nodes(sources, connect));
    }
    let loaded = load_config(sources)?;
    // `LOCKGATE_CONNECT` may be set for other subcommands, and must not redirect one that names its upstream.
    let names_upstream = loaded.file.is_some() || loaded.config.upstream != Upstream::Embedded;
    let needs_node = match connect_urls(sources, connect).is_empty() {
        // The node at the listen address may have been given its upstream on its own command line.
        true => sources.flags.upstream.is_none() && lacks_embedded_server(&loaded.config),
        false => !names_upstream,
    };
    if needs_node {
        return through_node(&|| resolve_nodes_of(&loaded.config, sources, connect));
    }
    refuse_tls_flags(&connect.tls)?;
    run_on_upstream(&loaded.config, command)
}

/// Whether the upstream is the embedded server, and that does not run. One that was killed leaves its socket behind.
pub(super) fn lacks_embedded_server(config: &Config) -> bool {
    let is_folder_readable = || embedded::running_server_socket(config.data_dir.as_deref()).is_ok();
    config.upstream == Upstream::Embedded
        && is_folder_readable()
        && !resolve_master(config, None).is_ok_and(|server| server.connect_without_handshake(REPLY_TIMEOUT).is_ok())
}

fn run_on_upstream(config: &Config, command: &LocksCommand) -> CliResult {
    let connect = |db| {
        MasterConnections::connect(config, db).map_err(|reason| fail(format!("could not query the upstream: {reason}")))
    };
    let db = config.direct_db();
    if let Some(default_db) = config.default_db.filter(|default_db| *default_db != db) {
        print_error(format_args!(
            "note: using database {db} of the upstream's URL; clients that send no SELECT are in database {default_db}"
        ));
    }
    let masters = connect(db)?;
    let rules = &config.lock_keys;
    let in_url_db = (db != config.upstream.db()).then(|| connect(config.upstream.db())).transpose()?;
    let detected = DetectedLocks::read(in_url_db.as_ref().unwrap_or(&masters), db, rules);
    let locks = DirectLocks { masters: &masters, rules, detected };
    let list = |filter, format| LockPrinter::new(format, false).print_all(|visit| locks.for_each_shown(filter, visit));
    match command {
        LocksCommand::List { filter, json: false } => list(filter, OutputFormat::Table),
        LocksCommand::List { filter, .. } => list(filter, OutputFormat::Export),
        LocksCommand::Export { filter } => {
            LockPrinter::new(OutputFormat::Export, false).print_all(|visit| locks.for_each(filter, visit))
        }
        // Import and force write to one master only, which is not enough for a lock that needs a majority.
        _ if matches!(config.upstream, Upstream::Quorum(_)) => Err(fail(
            "not supported on a quorum; use 'locks force --connect URL', or send LOCK.ACQUIRE to a running Lockgate",
        )),
        LocksCommand::Import { file } => own_node::import_directly(import::open_input(file.as_deref())?, config, db),
        LocksCommand::Force { keys, filter, client, yes } if keys.is_empty() => {
            bulk_force::force_matching(&mut DirectHolds::new(locks)?, (filter, client.as_deref()), *yes)
        }
        LocksCommand::Force { keys, .. } => locks.force(keys),
        _ => unreachable!("the other subcommands need a node"),
    }
}

fn run_through_node(nodes: &[ServerTarget], command: &LocksCommand) -> CliResult {
    if let LocksCommand::Acquire { lock, owner, ttl } = command {
        return acquire::acquire(nodes, lock, owner, *ttl);
    }
    let server = select_node(nodes).map_err(fail)?;
    let mut node = NodeLocks::connect(&server)?;
    match command {
        LocksCommand::List { filter, json } => {
            let format = if *json { OutputFormat::Json } else { OutputFormat::Table };
            LockPrinter::new(format, true).print_all(|visit| node.for_each(filter, visit))
        }
        LocksCommand::Export { filter } => {
            LockPrinter::new(OutputFormat::Export, true).print_all(|visit| node.for_each_string(filter, visit))
        }
        LocksCommand::Import { file } => {
            node.ensure_can_import()?;
            let limits = node.read_limits()?;
            let import = import::import_locks(import::open_input(file.as_deref())?, &mut node, &limits);
            import.now_or_never().expect("the calls of a connection block")
        }
        LocksCommand::Acquire { .. } => unreachable!("it may need several nodes, and has been run above"),
        LocksCommand::Extend { lock, ttl } => steps::extend(&mut node, lock, *ttl),
        LocksCommand::Release(lock) => steps::release(&mut node, lock),
        LocksCommand::Queue { key, count, json } => queue::print_queue(&mut node, key, *count, *json),
        LocksCommand::Cancel(waiter) => queue::cancel(&mut node, waiter),
        LocksCommand::Promote { waiter, level } => queue::promote(&mut node, waiter, *level),
        LocksCommand::Freeze { pattern, reason, ttl, allow } => {
            freezes::freeze(&mut node, pattern, reason, *ttl, *allow)
        }
        LocksCommand::Thaw { pattern } => freezes::thaw(&mut node, pattern),
        LocksCommand::Forget { family } => forget::forget(&mut node, family),
        LocksCommand::EndGuard { yes } => end_guard::end_guard(&mut node, *yes),
        LocksCommand::Freezes { json } => freezes::print_freezes(&mut node, *json),
        LocksCommand::Force { keys, filter, client, yes } if keys.is_empty() => {
            bulk_force::force_matching(&mut node, (filter, client.as_deref()), *yes)
        }
        LocksCommand::Force { keys, .. } => node.force(keys),
        LocksCommand::History(options) => history::print_history(&mut node, options),
        LocksCommand::Profile { by, count, json } => profile::print_profile(&mut node, *by, *count, *json),
    }
}
