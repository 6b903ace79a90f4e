//! Reads the upstream's password from `upstream_password_file`, or runs `upstream_password_command` for it.

use std::io::Read;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use crate::text_file::{self, TextFileError};
use crate::{CommandLine, Config};
use lockgate_core::text::escape;

const FILE_MAX_MB: u64 = 4;
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
const COMMAND_POLL_INTERVAL: Duration = Duration::from_millis(2);
const COMMAND_OUTPUT_BYTES_MAX: usize = 64 << 10;

/// The text follows the setting's name.
#[derive(Debug, thiserror::Error)]
pub enum PasswordError {
    #[error("is set, and so is upstream_password_command; keep one of them")]
    TwoSources,
    #[error("is set, and the upstream's URL has a password too; keep one of them")]
    AlsoInUrl,
    #[error("is set, but the embedded upstream has no password; remove it, or set upstream")]
    EmbeddedUpstream,
    #[error(transparent)]
    File(#[from] TextFileError),
    #[error("{} is empty; write the password into it", .0.display())]
    EmptyFile(PathBuf),
    #[error("cannot be started ({0}); check the program's path and permissions")]
    NotStarted(#[from] std::io::Error),
    #[error("has not ended after 30 s; make sure that it asks for no input")]
    TimedOut,
    #[error("has failed ({status}; '{last_line}'); run it by hand as Lockgate's user")]
    Failed { status: ExitStatus, last_line: String },
    #[error("prints nothing; let it print the password")]
    NoOutput,
    #[error("prints more than 64 KB; let it print only the password")]
    OutputTooLong,
    #[error("prints more than one line of text; let it print only the password")]
    SeveralLines,
}

#[derive(Debug, Clone)]
pub enum PasswordSource {
    File(PathBuf),
    Command(CommandLine),
}

impl PasswordSource {
    pub fn of_config(config: &Config) -> Option<PasswordSource> {
        let file = config.upstream_password_file.clone().map(PasswordSource::File);
        file.or_else(|| config.upstream_password_command.clone().map(PasswordSource::Command))
    }

    pub fn setting(&self) -> &'static str {
        match self {
            PasswordSource::File(_) => "upstream_password_file",
            PasswordSource::Command(_) => "upstream_password_command",
        }
    }

    /// Blocks while a command runs.
    pub fn read(&self) -> Result<String, PasswordError> {
        match self {
            PasswordSource::File(path) => read_password(path),
            PasswordSource::Command(line) => run_password_command(line),
        }
    }
}

/// Reads a password file. Strips the blank lines around the password, but keeps spaces on the password's own line.
fn read_password(path: &Path) -> Result<String, PasswordError> {
    let text = text_file::read_text_file(path, FILE_MAX_MB).and_then(|bytes| text_file::to_utf8(path, bytes))?;
    let line_breaks = ['\r', '\n'];
    let content_start = text.len() - text.trim_start().len();
    let content_end = text.trim_end().len();
    let start = text[..content_start].rfind(line_breaks).map_or(0, |at| at + 1);
    let end = text[content_end..].find(line_breaks).map_or(text.len(), |at| content_end + at);
    match text.get(start..end).unwrap_or_default() {
        "" => Err(PasswordError::EmptyFile(path.to_owned())),
        password => Ok(password.to_owned()),
    }
}

/// What a program has written to one of its outputs. It is read without a thread, because signals are not blocked yet at startup.
struct Output {
    reader: UnixStream,
    bytes: Vec<u8>,
}

impl Output {
    fn open() -> std::io::Result<(Output, Stdio)> {
        let (reader, writer) = UnixStream::pair()?;
        reader.set_nonblocking(true)?;
        Ok((Output { reader, bytes: Vec::new() }, OwnedFd::from(writer).into()))
    }

    fn read_available(&mut self) {
        let room = (COMMAND_OUTPUT_BYTES_MAX + 1).saturating_sub(self.bytes.len());
        // `WouldBlock` ends the read, and keeps what has arrived.
        let _ = (&self.reader).take(room as u64).read_to_end(&mut self.bytes);
    }
}

fn run_password_command(line: &CommandLine) -> Result<String, PasswordError> {
    let (mut stdout, stdout_end) = Output::open()?;
    let (mut stderr, stderr_end) = Output::open()?;
    let mut command = Command::new(&line.program);
    command.args(&line.args).stdin(Stdio::null()).stdout(stdout_end).stderr(stderr_end);
    let mut child = command.spawn()?;
    let deadline = Instant::now() + COMMAND_TIMEOUT;
    let status = loop {
        let status = child.try_wait()?;
        stdout.read_available();
        stderr.read_available();
        let problem = match status {
            _ if stdout.bytes.len() > COMMAND_OUTPUT_BYTES_MAX => PasswordError::OutputTooLong,
            Some(status) => break status,
            None if Instant::now() >= deadline => PasswordError::TimedOut,
            None => {
                std::thread::sleep(COMMAND_POLL_INTERVAL);
                continue;
            }
        };
        let _ = child.kill().and_then(|()| child.wait());
        return Err(problem);
    };
    if !status.success() {
        let last_line = stderr.bytes.trim_ascii().rsplit(|byte| *byte == b'\n').next().unwrap_or_default();
        return Err(PasswordError::Failed { status, last_line: escape(last_line).to_string() });
    }
    match std::str::from_utf8(stdout.bytes.trim_ascii()) {
        Ok("") => Err(PasswordError::NoOutput),
        Ok(password) if !password.contains('\n') => Ok(password.to_owned()),
        _ => Err(PasswordError::SeveralLines),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_gives_one_line_or_an_error_that_says_why() {
        let run = |script: &str| {
            PasswordSource::Command(CommandLine::for_shell(script)).read().map_err(|error| error.to_string())
        };
        assert_eq!(run("echo; echo ' token '; echo noise >&2").as_deref(), Ok("token"));
        assert_eq!(run("echo token; sleep 1 &").as_deref(), Ok("token"), "a helper keeps the output open");
        for (script, expected) in [
            ("echo secret; echo expired login >&2; exit 3", "exit status: 3; 'expired login'"),
            ("true", "prints nothing"),
            ("echo a; echo b", "more than one line"),
            ("yes", "more than 64 KB"),
        ] {
            let error = run(script).unwrap_err();
            assert!(error.contains(expected) && !error.contains("secret"), "{error}");
        }
    }
}
