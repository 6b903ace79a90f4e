//! Signal handling: SIGTERM and SIGINT start a graceful shutdown, a second one exits immediately, and SIGHUP reloads.

use std::io;
use std::sync::mpsc::{self, Receiver, Sender};

use nix::sys::signal::{SigSet, Signal};

/// A request to reload or shut down.
pub(super) enum LifecycleEvent {
    /// SIGHUP.
    Reload,
    /// SIGTERM or SIGINT, with the signal's name.
    Shutdown(&'static str),
    /// Another process has taken over, with this node ID.
    TakenOver(String),
}

/// Starts a thread that turns SIGTERM, SIGINT and SIGHUP into events on the returned channel. The signals are blocked in the calling thread
/// and in threads started later, so no signal handler runs. The returned sender lets the caller add events of its own.
pub(super) fn spawn_signal_thread() -> io::Result<(Sender<LifecycleEvent>, Receiver<LifecycleEvent>)> {
    let watched = SigSet::from_iter([Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP]);
    watched.thread_block()?;
    let (sender, events) = mpsc::channel();
    let thread_sender = sender.clone();
    std::thread::Builder::new().name("signals".to_owned()).spawn(move || forward_signals(watched, &thread_sender))?;
    Ok((sender, events))
}

fn forward_signals(watched: SigSet, events: &Sender<LifecycleEvent>) {
    let mut is_shutting_down = false;
    loop {
        let Ok(signal) = watched.wait() else { continue };
        let event = match signal {
            Signal::SIGHUP => LifecycleEvent::Reload,
            _ if is_shutting_down => {
                // Bypasses the logger, whose buffer would not be flushed.
                eprintln!("lockgate: {signal} again: stopping immediately");
                // The embedded redis-server still flushes its data, because the kernel signals it when this process exits.
                std::process::exit(128 + signal as i32);
            }
            _ => {
                is_shutting_down = true;
                LifecycleEvent::Shutdown(signal.as_str())
            }
        };
        if events.send(event).is_err() {
            return;
        }
    }
}
