//! Signal handling: SIGTERM and SIGINT start a graceful shutdown, a second one exits immediately, and SIGHUP reloads.

use std::io;
use std::sync::mpsc::{self, Receiver, Sender};

use nix::sys::signal::{SigSet, Signal};

/// A request to reload or shut down.
pub(super) enum OperatorEvent {
    /// SIGHUP.
    Reload,
    /// SIGTERM or SIGINT, with the signal's name.
    Shutdown(&'static str),
    /// Another process has taken over, with this node ID.
    TakenOver(String),
}

/// Blocks the signals in this thread and in all threads that it starts, and waits for them on a dedicated thread. No code runs inside a
/// signal handler. The sender is for events that are not signals.
pub(super) fn install() -> io::Result<(Sender<OperatorEvent>, Receiver<OperatorEvent>)> {
    let watched = SigSet::from_iter([Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP]);
    watched.thread_block()?;
    let (sender, events) = mpsc::channel();
    let thread_sender = sender.clone();
    std::thread::Builder::new().name("signals".to_owned()).spawn(move || forward_signals(watched, &thread_sender))?;
    Ok((sender, events))
}

fn forward_signals(watched: SigSet, events: &Sender<OperatorEvent>) {
    let mut is_shutting_down = false;
    loop {
        let Ok(signal) = watched.wait() else { continue };
        let event = match signal {
            Signal::SIGHUP => OperatorEvent::Reload,
            _ if is_shutting_down => {
                // Bypasses the logger, whose buffer would not be flushed.
                eprintln!("lockgate: {signal} again: stopping immediately");
                // The kernel signals the embedded server when this process exits, and the server flushes its data.
                std::process::exit(128 + signal as i32);
            }
            _ => {
                is_shutting_down = true;
                OperatorEvent::Shutdown(signal.as_str())
            }
        };
        if events.send(event).is_err() {
            return;
        }
    }
}
