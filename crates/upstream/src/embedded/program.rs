//! Finds the server program and starts it with the options that Lockgate needs.

use std::ffi::OsString;
use std::io::{self, PipeReader};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use nix::errno::Errno;
use nix::sys::signal::{SigSet, Signal};

use super::error::EmbeddedStartError;

/// The server programs to look for, in order of preference.
pub(super) const SERVER_PROGRAM_NAMES: [&str; 2] = ["redis-server", "valkey-server"];
const MIN_SERVER_VERSION: (u32, u32) = (6, 2);
/// The lowest `maxclients` given to the embedded server. It leaves room for Lockgate's own links and for direct connections.
const MAXCLIENTS_MIN: usize = 10_000;

/// Everything needed to start and restart the server.
pub(super) struct EmbeddedServer {
    pub program: PathBuf,
    pub data_folder: PathBuf,
    pub socket_path: PathBuf,
    pub connections_max: usize,
    pub syncs_each_write: bool,
}

/// Finds the first server program on the `PATH`, and checks its version.
pub(super) fn find_server_program() -> Result<PathBuf, EmbeddedStartError> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let in_folders = |name| std::env::split_paths(&path).map(move |folder| folder.join(name));
    let program = SERVER_PROGRAM_NAMES.into_iter().flat_map(in_folders).find(|path| is_executable(path));
    let program = program.ok_or(EmbeddedStartError::NoProgram)?;
    let broken = |error: String| EmbeddedStartError::BrokenProgram { program: program.clone(), error };
    let output = Command::new(&program).arg("--version").stdin(Stdio::null()).output();
    let output = output.map_err(|error| broken(error.to_string()))?;
    if !output.status.success() {
        return Err(broken(output.status.to_string()));
    }
    let text = String::from_utf8_lossy(&output.stdout);
    let version = text.split_whitespace().find_map(|word| word.strip_prefix("v=")).unwrap_or_default().to_owned();
    match version.split('.').map_while(|number| number.parse().ok()).collect::<Vec<u32>>()[..] {
        [major, minor, ..] if (major, minor) < MIN_SERVER_VERSION => {
            return Err(EmbeddedStartError::OldProgram { program, version });
        }
        [_, _, ..] => {}
        _ => {
            tracing::warn!(program = %program.display(), said = text.trim(), "cannot determine the server's version")
        }
    }
    Ok(program)
}

impl EmbeddedServer {
    /// Starts the server. The calling thread must outlive the server, because the kernel sends the parent-death signal when that thread
    /// exits.
    pub fn spawn(&self) -> io::Result<(Child, PipeReader)> {
        let (lines, output) = io::pipe()?;
        let mut command = Command::new(&self.program);
        command.args(self.arguments()).current_dir(&self.data_folder);
        command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output);
        // Ctrl-C signals the whole process group. Give the server its own group, so that it keeps running while Lockgate shuts down.
        command.process_group(0);
        terminate_with_parent(&mut command);
        Ok((command.spawn()?, lines))
    }

    fn arguments(&self) -> Vec<OsString> {
        let connections_max = self.connections_max.max(MAXCLIENTS_MIN).to_string();
        let plain = [
            ("--port", "0"),
            ("--unixsocketperm", "700"),
            ("--daemonize", "no"),
            ("--supervised", "no"),
            ("--appendonly", "yes"),
            ("--appendfsync", if self.syncs_each_write { "always" } else { "everysec" }),
            // A crash may truncate the last command. Load the complete ones; the truncated one was never acknowledged.
            ("--aof-load-truncated", "yes"),
            ("--save", ""),
            ("--loglevel", "notice"),
            ("--logfile", ""),
            ("--maxclients", &connections_max),
        ];
        let mut arguments: Vec<OsString> = plain.iter().flat_map(|(name, value)| [name.into(), value.into()]).collect();
        arguments.extend(["--unixsocket".into(), self.socket_path.clone().into_os_string()]);
        arguments.extend(["--dir".into(), self.data_folder.clone().into_os_string()]);
        arguments
    }
}

fn terminate_with_parent(command: &mut Command) {
    let parent = nix::unistd::getpid();
    let prepare = move || {
        nix::sys::prctl::set_pdeathsig(Signal::SIGTERM)?;
        // Lockgate blocks signals on all but one thread, and the child must not inherit that mask.
        SigSet::empty().thread_set_mask()?;
        // If the parent died before set_pdeathsig, the signal would never be sent.
        if nix::unistd::getppid() != parent {
            return Err(Errno::ESRCH.into());
        }
        Ok(())
    };
    // SAFETY: between fork and exec only these three system calls are made; none allocates or takes a lock.
    #[allow(unsafe_code)]
    unsafe {
        command.pre_exec(prepare);
    }
}

fn is_executable(path: &Path) -> bool {
    path.metadata().is_ok_and(|metadata| metadata.is_file() && metadata.permissions().mode() & 0o111 != 0)
}
