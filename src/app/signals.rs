//! SIGTERM and SIGINT end Lockgate, a second one at once; SIGHUP reloads.

use std::io;
use std::sync::mpsc::{self, Receiver, Sender};

use nix::sys::signal::{SigSet, Signal};

/// What the operator wants.
pub(super) enum OperatorEvent {
    /// SIGHUP.
    Reload,
    /// SIGTERM or SIGINT, by name.
    End(&'static str),
    /// Another Lockgate serves at this place, under that name.
    Succeeded(String),
}

/// Signals as events, in order.
pub(super) struct Signals {
    events: Receiver<OperatorEvent>,
    sender: Sender<OperatorEvent>,
}

impl Signals {
    /// Blocks the signals in this thread and all that it will start, and waits for them on one of its own: no code of ours
    /// ever runs inside a signal handler.
    pub fn watch() -> io::Result<Self> {
        let watched = SigSet::from_iter([Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP]);
        watched.thread_block()?;
        let (sender, events) = mpsc::channel();
        let forwarding = sender.clone();
        std::thread::Builder::new().name("signals".to_owned()).spawn(move || forward(watched, &forwarding))?;
        Ok(Signals { events, sender })
    }

    /// Where else events come from.
    pub fn sender(&self) -> Sender<OperatorEvent> {
        self.sender.clone()
    }

    /// The next event; waits for it.
    pub fn next(&self) -> OperatorEvent {
        // There is always a sender: this has one itself.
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
                // Not through the log, which would not be written out any more.
                eprintln!("lockgate: {signal} again: stopping immediately");
                // The embedded server is told by the kernel, and writes out what it has.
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
