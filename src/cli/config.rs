//! `lockgate config check` and `lockgate config dump`.

use std::io;
use std::path::Path;

use nix::unistd::{AccessFlags, access};

use super::config_flags;
use super::output::{CliResult, load_node_config, print, report_config_problems};
use super::table::now_ms;
use crate::admin::find_state_dir_problem;
use lockgate_config as config;
use lockgate_config::url::Upstream;
use lockgate_config::{ConfigProblem, ConfigSources, LoadedConfig};
use lockgate_core::text::escape;
use lockgate_telemetry::audit::check_writable;
use lockgate_telemetry::log::print_error;
use lockgate_tls::{TlsFindings, check_tls_files};
use lockgate_upstream::embedded;

/// Validates the configuration and the files that it names, as startup would, but changes nothing.
pub(super) fn check_config(sources: &ConfigSources) -> CliResult {
    let (mut loaded, mut problems) = config::load_despite_errors(sources);
    check_referenced_files(&mut loaded, &mut problems);
    if loaded.file.is_none() {
        print_error(
            "note: no configuration file was read; only the defaults, the environment and the flags were checked",
        );
        if Path::new("lockgate.toml").is_file() {
            print_error("note: ./lockgate.toml is not read by default; add --config lockgate.toml");
        }
    }
    if !problems.is_empty() {
        let code = report_config_problems(&problems);
        if let Some(file) = &loaded.file {
            print_error(format_args!("the configuration is not valid ({})", file.display()));
        }
        return Err(code);
    }
    for note in &loaded.warnings {
        print_error(format_args!("note: {note}"));
    }
    if let Some(wait) = loaded.config.restart_guard().map(humantime::format_duration) {
        print_error(format_args!(
            "note: failover.strict: no LOCK.* lock is granted for {wait} (the longest max_ttl) after a master fails together with \
             its nodes, and until a new Redis has run that long"
        ));
    }
    let file_note = loaded.file.map(|file| format!(" ({})", file.display())).unwrap_or_default();
    print(&format!("the configuration is valid{}\n", escape(file_note)))
}

pub(super) fn print_config(sources: &ConfigSources, defaults: bool) -> CliResult {
    if defaults {
        config_flags::allow_only(&sources.flags, &[], "with --defaults")?;
        return print(&config::dump_defaults());
    }
    print(&config::dump_config(&load_node_config(sources)?))
}

/// Checks the files and programs that the configuration names.
fn check_referenced_files(loaded: &mut LoadedConfig, problems: &mut Vec<ConfigProblem>) {
    let config = &loaded.config;
    let now_s = (now_ms() / 1000).cast_signed();
    let TlsFindings { problems: mut resource_problems, mut warnings } = check_tls_files(config, now_s);
    if let Some(Err(error)) = config.audit.file.as_deref().map(check_writable) {
        resource_problems.push(("audit.file", error.to_string()));
    }
    // An invalid `upstream` setting falls back to `embedded`, and must not trigger the checks for the embedded server.
    let is_upstream_known = problems.iter().all(|problem| problem.key.as_deref().is_some_and(|key| key != "upstream"));
    if config.upstream == Upstream::Embedded && is_upstream_known {
        if let Some(folder) = &config.data_dir
            && let Err(error) = check_data_dir(folder)
        {
            let message = format!("cannot write to {} ({error}); check the path and its permissions", folder.display());
            resource_problems.push(("data_dir", message));
        }
        // A missing redis-server is only a note, because the configuration may be meant for another machine.
        warnings.extend(embedded::check_server_installed().err().map(|error| ("upstream", error.to_string())));
    }
    problems.extend(resource_problems.into_iter().map(|(key, message)| loaded.problem_for_key(key, message)));
    problems.extend(find_state_dir_problem(loaded));
    let notes: Vec<String> =
        warnings.into_iter().map(|(key, message)| loaded.problem_for_key(key, message).to_string()).collect();
    loaded.warnings.extend(notes);
}

/// Checks that `folder` is writable. If it does not exist yet, checks its nearest existing ancestor instead.
fn check_data_dir(folder: &Path) -> io::Result<()> {
    let is_missing = |path: &Path| path.symlink_metadata().is_err_and(|error| error.kind() == io::ErrorKind::NotFound);
    let existing = folder.ancestors().find(|path| !is_missing(path)).unwrap_or(Path::new("."));
    if !existing.metadata()?.is_dir() {
        return Err(io::ErrorKind::NotADirectory.into());
    }
    Ok(access(existing, AccessFlags::W_OK | AccessFlags::X_OK)?)
}
