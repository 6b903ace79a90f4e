//! Log lines on standard error, as text or JSON.
//!
//! A worker serves many clients, so it must not block on the reader of the log. Lines go through a bounded queue to a dedicated thread, and
//! are dropped and counted if that thread falls behind.

use std::fmt::Display;
use std::io::{self, IsTerminal, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, SyncSender};
use std::time::Duration;

use tracing::level_filters::LevelFilter;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::FormatFields;
use tracing_subscriber::fmt::format::{DefaultFields, Writer};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Registry, reload};

use lockgate_config::{LogConfig, LogFormat, LogLevel};
use lockgate_core::text::{escape, escape_json};

const MAX_QUEUED_LINES: usize = 8192;
/// How long shutdown waits for the queued lines to be written.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// A handle to the running logger. Dropping it flushes the queued lines.
pub struct LogHandle {
    level: reload::Handle<LevelFilter, Registry>,
    line_sender: SyncSender<LogMessage>,
}

enum LogMessage {
    Line(Vec<u8>),
    Flush(SyncSender<()>),
}

/// Starts logging. Call it once; a second call leaves the first logger in place.
pub fn start_logging(log: &LogConfig) -> LogHandle {
    let (line_sender, queue) = mpsc::sync_channel(MAX_QUEUED_LINES);
    let dropped_count = Arc::new(AtomicU64::new(0));
    let counter = Arc::clone(&dropped_count);
    let format = log.format;
    // If the thread fails to start, `try_send` fails and the lines are dropped.
    let _ = std::thread::Builder::new().name("log".to_owned()).spawn(move || {
        for message in queue {
            write_log_message(message, format, &counter);
        }
    });
    let writer = LogLineWriter { line_sender: line_sender.clone(), dropped_count };
    let (filter, level) = reload::Layer::new(level_filter(log.level));
    let registry = tracing_subscriber::registry().with(filter);
    let layer = tracing_subscriber::fmt::layer().with_writer(Arc::new(writer));
    let colours = io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none();
    let _ = match log.format {
        LogFormat::Text => registry.with(layer.with_ansi(colours).fmt_fields(EscapingFieldFormatter)).try_init(),
        LogFormat::Json => registry.with(layer.json().flatten_event(true)).try_init(),
    };
    LogHandle { level, line_sender }
}

impl LogHandle {
    pub fn set_level(&self, level: LogLevel) {
        let _ = self.level.reload(level_filter(level));
    }
}

impl Drop for LogHandle {
    fn drop(&mut self) {
        let (done, wait) = mpsc::sync_channel(1);
        if self.line_sender.try_send(LogMessage::Flush(done)).is_ok() {
            let _ = wait.recv_timeout(FLUSH_TIMEOUT);
        }
    }
}

/// Formats the message and fields of a text log line. It escapes them, so that no key, path or reply can control a terminal or forge a
/// line.
struct EscapingFieldFormatter;

impl<'writer> FormatFields<'writer> for EscapingFieldFormatter {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'writer>, fields: R) -> std::fmt::Result {
        let mut plain = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut plain), fields)?;
        writer.write_str(&escape(plain))
    }
}

fn write_log_message(message: LogMessage, format: LogFormat, dropped: &AtomicU64) {
    // Write errors are ignored, because there is nowhere to report them.
    let mut stderr = io::stderr().lock();
    match message {
        LogMessage::Line(line) if format == LogFormat::Json => {
            let _ = stderr.write_all(escape_json(&String::from_utf8_lossy(&line)).as_bytes());
        }
        LogMessage::Line(line) => drop(stderr.write_all(&line)),
        LogMessage::Flush(done) => {
            let _ = stderr.flush();
            let _ = done.send(());
        }
    }
    let count = dropped.swap(0, Ordering::Relaxed);
    if count > 0 {
        let _ =
            writeln!(stderr, "lockgate: {count} log lines were dropped because standard error was not read in time");
    }
}

fn level_filter(level: LogLevel) -> LevelFilter {
    match level {
        LogLevel::Off => LevelFilter::OFF,
        LogLevel::Error => LevelFilter::ERROR,
        LogLevel::Warn => LevelFilter::WARN,
        LogLevel::Info => LevelFilter::INFO,
        LogLevel::Debug => LevelFilter::DEBUG,
        LogLevel::Trace => LevelFilter::TRACE,
    }
}

struct LogLineWriter {
    line_sender: SyncSender<LogMessage>,
    dropped_count: Arc<AtomicU64>,
}

impl Write for &LogLineWriter {
    /// Queues `line` for the log thread, or drops it if the queue is full. `tracing` passes one complete line per call.
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if self.line_sender.try_send(LogMessage::Line(line.to_vec())).is_err() {
            self.dropped_count.fetch_add(1, Ordering::Relaxed);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Writes `message`, escaped, as one line to standard error. Unlike `eprintln!`, does not panic if standard error is closed.
pub fn print_error(message: impl Display) {
    let _ = io::stderr().write_all(format!("lockgate: {}\n", escape(message.to_string())).as_bytes());
}
