//! `lockgate locks force --owner`, `--client` and `--match`: lists the holds, asks, and ends those that are still the same.

use std::io::{self, Write};

use super::listing::{ListedLock, LockPrinter, OutputFormat, table_cell};
use super::record::LockRecord;
use crate::cli::args::LockFilter;
use crate::cli::output::{CliResult, Gaps, fail, print, usage_error};

/// Where the holds are: on the upstream, or behind a node.
pub(super) trait HoldSource {
    /// Whether its list has waiters and clients.
    const IS_NODE: bool;

    /// One entry for each holder of each matching lock.
    fn list_holds(&mut self, filter: &LockFilter) -> CliResult<(Vec<ListedLock>, Gaps)>;

    /// The owner as a list shows it.
    fn shown_owner(&self, hold: &LockRecord) -> Vec<u8>;

    /// Ends `hold`, in one step with the check that it still has its owner and fence. Returns whether it did.
    fn force_hold(&mut self, hold: &LockRecord) -> CliResult<bool>;
}

/// Frees nothing if the list fails, and stops at the first error. If the list may lack locks, it frees those that it has and then fails.
pub(super) fn force_matching<S: HoldSource>(
    source: &mut S,
    (filter, client): (&LockFilter, Option<&str>),
    is_confirmed: bool,
) -> CliResult {
    if client.is_some() && !S::IS_NODE {
        return Err(usage_error("only a node knows its clients; use --connect, not --upstream"));
    }
    let (mut holds, mut gaps) = source.list_holds(filter)?;
    let unknown = holds.iter().filter(|hold| hold.client.describe().is_empty()).count();
    if client.is_some() && unknown > 0 {
        gaps.add([format!(
            "--client cannot select {unknown} of the locks, because no running node knows their clients"
        )]);
    }
    holds.retain(|hold| client.is_none_or(|wanted| hold.client.matches(wanted)));
    let outcome = if holds.is_empty() {
        let hint = "; --owner takes a name as 'locks list' shows it, or its leading parts, such as HOST:PID";
        print(&format!("no held lock matches{}\n", if filter.owner.is_some() { hint } else { "" }))
    } else {
        force_holds(source, holds, is_confirmed)
    };
    gaps.report().and(outcome)
}

fn force_holds<S: HoldSource>(source: &mut S, mut holds: Vec<ListedLock>, is_confirmed: bool) -> CliResult {
    holds.sort_by(|one, other| one.record.key.cmp(&other.record.key));
    LockPrinter::new(OutputFormat::Table, S::IS_NODE).print_all(|visit| {
        holds.iter().try_for_each(|hold| {
            let record = LockRecord { owner: source.shown_owner(&hold.record), ..hold.record.clone() };
            visit(ListedLock { record, ..hold.clone() }).map_err(fail)
        })?;
        Ok(Gaps::default())
    })?;
    if !is_confirmed {
        confirm_force(holds.len())?;
    }
    for (index, ListedLock { record, .. }) in holds.iter().enumerate() {
        let is_freed = source.force_hold(record).map_err(|_| {
            fail(format!("stopped with {} of {} locks left; run the command again", holds.len() - index, holds.len()))
        })?;
        let owner = table_cell(&source.shown_owner(record));
        let outcome = match is_freed {
            true => format!("freed; {owner} held it"),
            false => format!("skipped; the listed hold of {owner} has ended"),
        };
        print(&format!("{}: {outcome}\n", table_cell(&record.key)))?;
    }
    Ok(())
}

fn confirm_force(count: usize) -> CliResult {
    let locks = if count == 1 { "this lock".to_owned() } else { format!("these {count} locks") };
    confirm(&format!("Freeing a lock does not stop its holder. Free {locks}?"), "nothing was freed")
}

/// Asks `question`. Unless the answer is yes, it fails and says `otherwise`.
pub(super) fn confirm(question: &str, otherwise: &str) -> CliResult {
    let _ = write!(io::stderr(), "{question} [y/N] ");
    let mut answer = String::new();
    if !matches!(io::stdin().read_line(&mut answer), Ok(1..)) {
        let _ = writeln!(io::stderr());
        return Err(fail(format!("{otherwise}, because there was no answer; in a script, add --yes")));
    }
    match answer.trim().to_ascii_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(fail(otherwise)),
    }
}
