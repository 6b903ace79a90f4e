//! `lockgate config check` and `lockgate config dump`.

use std::process::ExitCode;

use super::{print, refuse};
use crate::config::{self, Sources};

pub(super) fn check(sources: &Sources) -> ExitCode {
    match config::load(sources) {
        Ok(loaded) => {
            for note in &loaded.notes {
                eprintln!("lockgate: note: {note}");
            }
            let read = loaded.file.map(|file| format!(" ({})", file.display())).unwrap_or_default();
            print(&format!("the configuration is valid{read}\n"))
        }
        Err(problems) => refuse(&problems),
    }
}

pub(super) fn dump(sources: &Sources, defaults: bool) -> ExitCode {
    if defaults {
        return print(&config::dump_defaults());
    }
    match config::load(sources) {
        Ok(loaded) => print(&config::dump(&loaded)),
        Err(problems) => refuse(&problems),
    }
}
