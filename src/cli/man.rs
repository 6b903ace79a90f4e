//! Writes the man pages.

use std::io;
use std::path::Path;

use clap::Command;
use clap_mangen::Man;
use clap_mangen::roff::{Roff, roman};

use super::{examples, help};

/// Writes a page for the program and one for each subcommand.
pub(super) fn write_pages(folder: &Path) -> io::Result<()> {
    std::fs::create_dir_all(folder)?;
    let mut program = help::command().disable_help_subcommand(true);
    program.build();
    write_tree(&program, &[], folder)
}

fn write_tree(command: &Command, path: &[&str], folder: &Path) -> io::Result<()> {
    for subcommand in command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set()) {
        write_tree(subcommand, &[path, &[subcommand.get_name()]].concat(), folder)?;
    }
    // Clap would put the examples last, under the title EXTRA, and join their lines.
    let man = Man::new(command.clone().after_help(None));
    let mut generated = Vec::new();
    man.render(&mut generated)?;
    let mut page = String::from_utf8_lossy(&generated).into_owned();
    page.insert_str(page.find(".SH OPTIONS").unwrap_or(page.len()), &example_sections(path));
    std::fs::write(folder.join(man.get_filename()), page)
}

fn example_sections(path: &[&str]) -> String {
    let mut roff = Roff::new();
    for section in examples::sections(path) {
        roff.control("SH", [section.title.to_uppercase().as_str()]).control("nf", []);
        for line in section.text.lines() {
            roff.text([roman(line)]);
        }
        roff.control("fi", []);
    }
    roff.render()
}
