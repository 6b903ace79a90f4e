//! The command line interface: parses the arguments, runs the subcommand and returns its exit code.

mod args;
mod audit;
mod bench;
mod check;
mod client;
mod config;
mod direct;
mod exec;
mod learn;
mod locks;
mod outage;
mod output;
mod ping;
mod shell;
mod table;
mod top;
mod upstream;
mod usage;

use std::process::ExitCode;

use clap::Parser;

use crate::app::{self, ServeError, ServeOptions};
use args::{Arguments, AuditCommand, CliCommand, ConfigCommand, ConnectArgs, LocksCommand};
use client::ServerTarget;
use lockgate_config::url::{Endpoint, Upstream};
use lockgate_config::{CONNECT_VARIABLE, Config, ConfigSources, UpstreamTlsConfig};
use lockgate_engine::Rules;
use lockgate_telemetry::log::print_error;
use lockgate_tls::ClientTls;
use output::{EXIT_USAGE, Outcome, fail, load_config, report_config_problems};

/// Runs the subcommand that the arguments select. The exit code is 0 for success, 1 for a failure and 2 for a usage error.
pub fn run() -> ExitCode {
    let arguments = match Arguments::try_parse() {
        Ok(arguments) => arguments,
        Err(error) => {
            let raw_args: Vec<String> = std::env::args_os().map(|text| text.to_string_lossy().into_owned()).collect();
            let error = usage::sanitize(error, &raw_args);
            let _ = error.print();
            return ExitCode::from(if error.use_stderr() { EXIT_USAGE } else { 0 });
        }
    };
    let mut sources = ConfigSources::from_process(arguments.sources.into());
    // An empty `LOCKGATE_CONNECT` counts as unset, also in `${…}`.
    sources.environment.retain(|name, value| name != CONNECT_VARIABLE || !value.is_empty());
    let resolve = |connect| resolve_lockgate(&sources, connect);
    let outcome = match arguments.command.unwrap_or_default() {
        CliCommand::Serve { hint, take_over } => serve(&ServeOptions { sources, show_hints: hint, take_over }),
        CliCommand::Config { command: ConfigCommand::Check } => config::check(&sources),
        CliCommand::Config { command: ConfigCommand::Dump { defaults } } => config::dump(&sources, defaults),
        CliCommand::Check { json } => check::check(&sources, json),
        CliCommand::Bench { duration, connections, rate, json, connect } => resolve(connect).and_then(|server| {
            bench::bench(&bench::BenchOptions { server, duration, connections, rate, as_json: json })
        }),
        CliCommand::Learn { duration, json, connect } => {
            // Falls back to the default lock rules if the configuration cannot be loaded.
            let config = lockgate_config::load(&sources).map_or_else(|_| Config::default(), |loaded| loaded.config);
            resolve(connect).and_then(|server| learn::learn(&server, duration, &Rules::of(&config.lock_keys), json))
        }
        CliCommand::Top { every, json, connect } => resolve(connect).and_then(|server| top::top(&server, every, json)),
        CliCommand::Locks { command } => match command {
            LocksCommand::List { filter, json: false } => locks::list(&sources, &filter),
            LocksCommand::List { filter, json: true } | LocksCommand::Export { filter } => {
                locks::export(&sources, &filter)
            }
            LocksCommand::Import => locks::import(&sources),
            LocksCommand::Force { keys } => locks::force(&sources, &keys),
        },
        CliCommand::Completions { shell } => shell::print_completions(shell),
        CliCommand::Man { folder } => shell::write_man_pages(&folder),
        CliCommand::Audit { command: AuditCommand::Verify { files } } => audit::verify(&files),
        CliCommand::Ping { timeout, strict, live, connect } => match (live, strict) {
            (true, _) => resolve(connect).and_then(|server| ping::ping_live(&server, timeout)),
            (false, false) if connect_url(&sources, &connect).is_none() => ping::ping(&sources, timeout),
            _ => resolve(connect).and_then(|server| ping::ping_server(&server, timeout, strict)),
        },
        CliCommand::Become { command } => return exec::run_trampoline(&command),
        CliCommand::Exec { key, wait, priority, ttl, grace, connect, command } => {
            return exec::exec(exec::ExecOptions { key, wait, ttl, grace, priority, command }, || resolve(connect));
        }
    };
    outcome.err().unwrap_or(ExitCode::SUCCESS)
}

fn serve(options: &ServeOptions) -> Outcome {
    app::serve(options).map_err(|error| match error {
        ServeError::Config(problems) => report_config_problems(&problems),
        error => fail(error),
    })
}

fn connect_url<'a>(sources: &'a ConfigSources, connect: &'a ConnectArgs) -> Option<&'a str> {
    connect.connect.as_deref().or(sources.variable(CONNECT_VARIABLE))
}

/// The Lockgate to connect to: `--connect`, else `LOCKGATE_CONNECT`, else the configured listen address. Its certificate is verified
/// against `--connect-ca`, or else the system trust store.
fn resolve_lockgate(sources: &ConfigSources, connect: ConnectArgs) -> Outcome<ServerTarget> {
    let usage_error = |message: &str| {
        print_error(message);
        ExitCode::from(EXIT_USAGE)
    };
    let endpoint = match connect_url(sources, &connect).map(Upstream::parse) {
        None => Endpoint::at(ping::connect_address(load_config(sources)?.config.listen)),
        Some(Ok(Upstream::Standalone(endpoint))) => endpoint,
        Some(Ok(_)) => {
            let forms = "redis://[user:password@]host:port, rediss:// or unix:///path";
            return Err(usage_error(&format!("--connect must point to one Lockgate node; use {forms}")));
        }
        Some(Err(error)) => return Err(usage_error(&format!("the URL of --connect {error}"))),
    };
    let settings = UpstreamTlsConfig { ca: connect.ca, ..UpstreamTlsConfig::default() };
    let tls = endpoint.is_tls.then(|| ClientTls::load(&settings)).transpose().map_err(fail)?;
    Ok(ServerTarget { endpoint, tls })
}
