//! The command line interface: parses the arguments, runs the subcommand and returns its exit code.

mod args;
mod audit;
mod bench;
mod check;
mod client;
mod config;
mod exec;
mod learn;
mod locks;
mod outage;
mod ping;
mod shell;
mod table;
mod top;
mod upstream;
mod usage;

use std::io::{self, Write};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;

use crate::app::{self, ServeError, ServeOptions};
use args::{Arguments, AuditCommand, CliCommand, ConfigCommand, ConnectArgs, LocksCommand};
use client::ServerTarget;
use lockgate_config::url::{Endpoint, Upstream};
use lockgate_config::{CONNECT_VARIABLE, Config, ConfigProblem, ConfigSources, Origin, UpstreamTlsConfig};
use lockgate_core::text::escape_lines;
use lockgate_engine::Rules;
use lockgate_telemetry::log::print_error;
use lockgate_tls::ClientTls;

/// Exit code for a failure, or for a blocker found by `lockgate check`.
const EXIT_FAILURE: u8 = 1;
/// Exit code for an invalid command line.
const EXIT_USAGE: u8 = 2;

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
    // Like every other variable, `LOCKGATE_CONNECT` counts as unset if it is empty.
    sources.environment.retain(|name, value| name != CONNECT_VARIABLE || !value.is_empty());
    match arguments.command.unwrap_or_default() {
        CliCommand::Serve { hint, take_over } => {
            serve(&ServeOptions { sources, show_hints: hint, take_over: take_over })
        }
        CliCommand::Config { command: ConfigCommand::Check } => config::check(&sources),
        CliCommand::Config { command: ConfigCommand::Dump { defaults } } => config::dump(&sources, defaults),
        CliCommand::Check { json } => check::check(&sources, json),
        CliCommand::Bench { duration, connections, rate, json, connect } => match resolve_lockgate(&sources, connect) {
            Ok(server) => bench::bench(&bench::BenchOptions { server, duration, connections, rate, as_json: json }),
            Err(code) => code,
        },
        CliCommand::Learn { duration, json, connect } => {
            // Falls back to the default lock rules if the configuration cannot be loaded.
            let config = lockgate_config::load(&sources).map_or_else(|_| Config::default(), |loaded| loaded.config);
            match resolve_lockgate(&sources, connect) {
                Ok(server) => learn::learn(&server, duration, &Rules::of(&config.lock_keys), json),
                Err(code) => code,
            }
        }
        CliCommand::Top { every, json, connect } => match resolve_lockgate(&sources, connect) {
            Ok(server) => top::top(&server, every, json),
            Err(code) => code,
        },
        CliCommand::Locks { command } => match command {
            LocksCommand::List { wanted: filter, json } => locks::list(&sources, &filter.into(), json),
            LocksCommand::Export { wanted: filter } => locks::export(&sources, &filter.into()),
            LocksCommand::Import => locks::import(&sources),
            LocksCommand::Force { keys } => locks::force(&sources, &keys),
        },
        CliCommand::Completions { shell } => shell::print_completions(shell),
        CliCommand::Man { folder } => shell::write_man_pages(&folder),
        CliCommand::Audit { command: AuditCommand::Verify { files } } => audit::verify(&files),
        CliCommand::Become { command } => exec::run_trampoline(&command),
        CliCommand::Ping { timeout, strict, live, connect } => {
            if !strict && !live && connect.connect.is_none() && !sources.environment.contains_key(CONNECT_VARIABLE) {
                return ping::ping(&sources, timeout);
            }
            match resolve_lockgate(&sources, connect) {
                Ok(server) if live => ping::ping_live(&server, timeout),
                Ok(server) => ping::ping_server(&server, timeout, strict),
                Err(code) => code,
            }
        }
        CliCommand::Exec { key, wait, priority, ttl, grace, connect, command } => {
            let exec = exec::ExecOptions { key, wait, ttl, grace, priority, command };
            exec::exec(exec, || resolve_lockgate(&sources, connect))
        }
    }
}

fn serve(options: &ServeOptions) -> ExitCode {
    match app::serve(options) {
        Ok(()) => ExitCode::SUCCESS,
        Err(ServeError::Config(problems)) => report_config_problems(&problems),
        Err(error) => {
            print_error(error);
            ExitCode::from(EXIT_FAILURE)
        }
    }
}

/// The Lockgate to connect to: `--connect`, else `LOCKGATE_CONNECT`, else the configured listen address.
fn resolve_lockgate(sources: &ConfigSources, connect: ConnectArgs) -> Result<ServerTarget, ExitCode> {
    match connect.connect.or_else(|| sources.environment.get(CONNECT_VARIABLE).cloned()) {
        Some(url) => match Upstream::parse(&url) {
            Ok(Upstream::Standalone(endpoint)) => with_tls(endpoint, connect.ca),
            Ok(_) => {
                print_error(
                    "--connect must point to one Lockgate node; use redis://[user:password@]host:port, rediss:// or unix:///path",
                );
                Err(ExitCode::from(EXIT_USAGE))
            }
            Err(error) => {
                print_error(format_args!("the URL of --connect {error}"));
                Err(ExitCode::from(EXIT_USAGE))
            }
        },
        None => match lockgate_config::load(sources) {
            Ok(loaded) => with_tls(Endpoint::at(ping::connect_address(loaded.config.listen)), None),
            Err(problems) => Err(report_config_problems(&problems)),
        },
    }
}

/// Adds TLS settings if the endpoint needs them. The server certificate is verified against `ca`, or else the system trust store.
fn with_tls(endpoint: Endpoint, ca: Option<PathBuf>) -> Result<ServerTarget, ExitCode> {
    let tls_config = UpstreamTlsConfig { ca, ..UpstreamTlsConfig::default() };
    match endpoint.is_tls.then(|| ClientTls::load(&tls_config)).transpose() {
        Ok(tls) => Ok(ServerTarget { endpoint, tls }),
        Err(error) => {
            print_error(error);
            Err(ExitCode::from(EXIT_FAILURE))
        }
    }
}

/// Prints `text` with its control characters escaped. A closed pipe, as with `| head`, is not a failure.
fn print(text: &str) -> ExitCode {
    let mut out = io::stdout().lock();
    match out.write_all(escape_lines(text).as_bytes()).and_then(|()| out.flush()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            print_error(format_args!("cannot write to standard output: {error}"));
            ExitCode::from(EXIT_FAILURE)
        }
        _ => ExitCode::SUCCESS,
    }
}

/// Prints each configuration problem on its own line. A problem in a flag is a usage error.
fn report_config_problems(problems: &[ConfigProblem]) -> ExitCode {
    for problem in problems {
        print_error(problem);
    }
    let is_usage = problems.iter().any(|problem| matches!(problem.origin, Origin::Flag(_)));
    ExitCode::from(if is_usage { EXIT_USAGE } else { EXIT_FAILURE })
}
