//! Signal handling: SIGTERM and SIGINT start a graceful shutdown, a second one exits immediately, and SIGHUP reloads.

use std::io;
use std::sync::mpsc::{self, Receiver, Sender};

use nix::sys::signal::{SigSet, Signal};

/// A request to reload or shut down.
pub(super) enum OperatorEvent {
    /// SIGHUP.
    Reload,
    /// SIGTERM or SIGINT, with the signal's name.
    End(&'static str),
    /// Another process has taken over, with this node ID.
    Succeeded(String),
}

/// Delivers signals as a sequence of [`OperatorEvent`]s.
pub(super) struct Signals {
    events: Receiver<OperatorEvent>,
    sender: Sender<OperatorEvent>,
}

impl Signals {
    /// Blocks the signals in this thread and in all threads that it starts, and waits for them on a dedicated thread. No code runs inside a
    /// signal handler.
    pub fn watch() -> io::Result<Self> {
        let watched = SigSet::from_iter([Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP]);
        watched.thread_block()?;
        let (sender, events) = mpsc::channel();
        let forwarding = sender.clone();
        std::thread::Builder::new().name("signals".to_owned()).spawn(move || forward(watched, &forwarding))?;
        Ok(Signals { events, sender })
    }

    /// A sender for events that are not signals.
    pub fn sender(&self) -> Sender<OperatorEvent> {
        self.sender.clone()
    }

    /// Blocks until the next event.
    pub fn next(&self) -> OperatorEvent {
        // `recv` cannot fail, because `self` holds a sender.
        self.events.recv().unwrap_or(OperatorEvent::End("the signal channel is closed"))
    }
}

fn forward(watched: SigSet, events: &Sender<OperatorEvent>) {
    let mut is_ending = false;
    loop {
        let Ok(signal) = watched.wait() else { continue };
        let event = match signal {
            Signal::SIGHUP => OperatorEvent::Reload,
            _ if is_ending => {
                // Bypasses the logger, whose buffer would not be flushed.
                eprintln!("lockgate: {signal} again: stopping immediately");
                // The kernel signals the embedded server when this process exits, and the server flushes its data.
                std::process::exit(128 + signal as i32);
            }
            _ => {
                is_ending = true;
                OperatorEvent::End(signal.as_str())
            }
        };
        if events.send(event).is_err() {
            return;
        }
    }
}
