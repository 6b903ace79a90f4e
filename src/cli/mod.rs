//! The command line interface: parses the arguments, runs the subcommand and returns its exit code.

mod args;
mod bench;
mod check;
mod client;
mod config;
mod config_flags;
mod connect;
mod direct;
mod examples;
mod exec;
mod fields;
mod freeze;
mod health;
mod help;
mod learn;
mod lock_list;
mod locks;
mod man;
mod output;
mod ping;
mod point_in_time;
mod profile;
mod rules;
mod snapshot;
mod status;
mod table;
mod top;
mod traffic;
mod upstream;
mod usage;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{ArgMatches, Command, FromArgMatches};

use crate::app::{self, ServeError};
use args::{AuditCommand, CliArgs, CliCommand, ConfigCommand, ConnectArgs};
use bench::Benchmark;
use lockgate_config::{CONNECT_URL_ENV_VAR, ConfigSources};
use lockgate_telemetry::audit::{self, AuditChainStatus};
use output::{CliResult, EXIT_USAGE, fail, load_config, print, report_config_problems};

/// Runs the subcommand that the arguments select. The exit code is 0 for success, 1 for a failure and 2 for a usage error.
pub fn run() -> ExitCode {
    let (CliArgs { command }, matches) = match parse_arguments() {
        Ok(arguments) => arguments,
        Err(error) => {
            let raw_args: Vec<String> = std::env::args_os().map(|text| text.to_string_lossy().into_owned()).collect();
            let error = usage::redact_usage_error(error, &raw_args);
            let _ = error.print();
            return ExitCode::from(if error.use_stderr() { EXIT_USAGE } else { 0 });
        }
    };
    let mut sources = match config_flags::read(&matches) {
        Ok(flags) => ConfigSources::with_process_env(flags),
        Err(code) => return code,
    };
    // Treats an empty `LOCKGATE_CONNECT` as unset, also where the configuration file refers to it as `${LOCKGATE_CONNECT}`.
    sources.environment.retain(|name, value| name != CONNECT_URL_ENV_VAR || !value.is_empty());
    let command = command.unwrap_or(CliCommand::Serve { hint: false, take_over: false });
    run_subcommand(command, &sources).err().unwrap_or(ExitCode::SUCCESS)
}

fn parse_arguments() -> Result<(CliArgs, ArgMatches), clap::Error> {
    let matches = command_for_exec_any().unwrap_or_else(help::command).try_get_matches()?;
    Ok((CliArgs::from_arg_matches(&matches)?, matches))
}

/// `exec --any` has no key, so its first positional argument begins the command. Clap cannot make a position depend on a flag, and so
/// this returns another definition if the arguments have that form.
fn command_for_exec_any() -> Option<Command> {
    std::env::args_os().find(|argument| argument.as_encoded_bytes().starts_with(b"--an"))?;
    let without_key = |exec: Command| exec.mut_arg("key", |key| key.long("key").hide(true));
    let command = help::command().mut_subcommand("exec", without_key);
    let matches = command.clone().ignore_errors(true).try_get_matches().ok()?;
    matches.subcommand_matches("exec")?.contains_id("any").then_some(command)
}

fn run_subcommand(command: CliCommand, sources: &ConfigSources) -> CliResult {
    let resolve = |connect: &ConnectArgs| connect::resolve_nodes(sources, connect);
    let select = |connect: &ConnectArgs| connect::select_node(&resolve(connect)?).map_err(fail);
    match command {
        CliCommand::Serve { hint, take_over } => app::serve(sources, hint, take_over).map_err(|error| match error {
            ServeError::Config(problems) => report_config_problems(&problems),
            error => fail(error),
        }),
        CliCommand::Config { command: ConfigCommand::Check } => config::check_config(sources),
        CliCommand::Config { command: ConfigCommand::Dump { defaults } } => config::print_config(sources, defaults),
        CliCommand::Check { json, connect } => check::run_upstream_check(sources, &connect, json),
        CliCommand::Bench { duration, connections, rate: request_rate, json, connect } => {
            bench::run_benchmark(&Benchmark { server: select(&connect)?, connections, request_rate }, duration, json)
        }
        CliCommand::Learn { duration, json, connect } => {
            let config = load_config(sources)?.config;
            let nodes = connect::resolve_nodes_of(&config, sources, &connect)?;
            learn::detect_lock_keys(&connect::select_node(&nodes).map_err(fail)?, duration, &config, json)
        }
        CliCommand::Top { every, json, scan, connect } => top::run_top_command(&resolve(&connect)?, every, json, scan),
        CliCommand::Status { json, connect } => status::print_status(&select(&connect)?, json),
        CliCommand::Locks { connect, tls, command } => {
            locks::run_locks_command(sources, &ConnectArgs { connect, tls }, &command)
        }
        CliCommand::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut help::command(), "lockgate", &mut script);
            print(&String::from_utf8_lossy(&script))
        }
        CliCommand::Man { folder } => {
            man::write_pages(&folder).map_err(|error| fail(format!("cannot write to {}: {error}", folder.display())))
        }
        CliCommand::Audit { command: AuditCommand::Verify { files } } => verify_audit_log(&files),
        CliCommand::Ping { timeout, strict, live, connect } => {
            let reply = match (live, strict) {
                (true, _) => connect::ask_any_node(&resolve(&connect)?, move |node| {
                    ping::check_lockgate_alive(node, timeout).map(|()| "+OK".to_owned())
                }),
                (false, false) if connect::connect_urls(sources, &connect).is_empty() => {
                    config_flags::refuse_tls_flags(&connect.tls)?;
                    ping::ping_with_upstream(load_config(sources)?.config, timeout)
                }
                _ => {
                    config_flags::allow_only(&sources.flags, &["config", "listen"], "with --connect or --strict")?;
                    connect::ask_any_node(&resolve(&connect)?, move |node| ping::ping_server(node, timeout, strict))
                }
            };
            print(&(reply.map_err(fail)? + "\n"))
        }
        // These two always return an exit code through `Err`, even 0, because they pass on the status of the user's command.
        CliCommand::Trampoline { command } => Err(exec::exec_user_command(&command)),
        CliCommand::Exec(options) => Err(exec::run_command_under_lock(options, &resolve)),
    }
}

/// Checks the hash chain of an audit log.
fn verify_audit_log(files: &[PathBuf]) -> CliResult {
    match audit::verify_audit_chain(files) {
        Ok(AuditChainStatus::Intact { lines, first_seq, last_hash }) => {
            print(&format!("{lines} lines verified, starting at number {first_seq}; last hash: {last_hash}\n"))
        }
        Ok(AuditChainStatus::Empty) => print("no lines\n"),
        Ok(AuditChainStatus::Broken { file, line, reason }) => {
            Err(fail(format!("{}:{line}: {reason}", file.display())))
        }
        Err((file, error)) => {
            Err(fail(format!("cannot read {} ({error}); check the path and its permissions", file.display())))
        }
    }
}
