//! Shell completions and man pages, generated from the clap definitions.

use std::path::Path;

use clap::CommandFactory;
use clap_complete::Shell;

use super::args::Arguments;
use super::output::{Outcome, fail, print};

pub(super) fn print_completions(shell: Shell) -> Outcome {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Arguments::command(), "lockgate", &mut script);
    print(&String::from_utf8_lossy(&script))
}

/// Writes one man page for the program and one for each subcommand.
pub(super) fn write_man_pages(folder: &Path) -> Outcome {
    let written = std::fs::create_dir_all(folder).and_then(|()| clap_mangen::generate_to(Arguments::command(), folder));
    written.map_err(|error| fail(format_args!("cannot write to {}: {error}", folder.display())))
}
