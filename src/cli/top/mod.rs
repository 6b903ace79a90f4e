//! `lockgate top`: a live view of the locks of a running Lockgate. Without a terminal, it prints one table.

mod profile;
mod view;

use std::io::{self, IsTerminal};
use std::time::{Duration, Instant};

use ratatui::DefaultTerminal;
use ratatui::crossterm::event::{self, Event, KeyCode, KeyEventKind, KeyModifiers};

use super::client::{BlockingClient, ServerTarget};
use super::connect::select_node;
use super::lock_list::{LockScan, is_only_a_doubt, repeat_while_incomplete, silent_node};
use super::output::{CliResult, Gaps, fail, print, print_json, usage_error};
use super::snapshot::{LockRow, MAX_LISTED_LOCKS, Snapshot, fetch_snapshot};
use super::table::{format_table, now_ms};
use lockgate_telemetry::log::print_error;
use view::{LOCK_TABLE_HEADERS, TopView, lock_table_cells};

/// Timeout for connecting and for each reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
const DEFAULT_INTERVAL: Duration = Duration::from_secs(1);
/// How long pages without locks are read, for a single table and for each refresh.
const TABLE_SCAN_TIME: Duration = Duration::from_millis(500);
const REFRESH_SCAN_TIME: Duration = Duration::from_millis(100);

/// Runs the live view until the user quits, or prints one snapshot for JSON output or without a terminal.
pub(super) fn run_top_command(
    nodes: &[ServerTarget],
    interval: Option<Duration>,
    as_json: bool,
    scans: bool,
) -> CliResult {
    let is_live = !as_json && io::stdout().is_terminal() && io::stdin().is_terminal();
    if interval.is_some() && !is_live {
        return Err(usage_error("--every has no effect without a terminal, where top prints one table"));
    }
    let server = select_node(nodes).map_err(fail)?;
    let report = |error| fail(server.diagnose_error(&error));
    let mut client = server.connect(REPLY_TIMEOUT).map_err(report)?;
    let mut view = TopView::new(server.to_string());
    view.scans = scans;
    if is_live {
        // Switches to the alternate screen only after connecting, so that a connection error stays visible.
        let mut terminal = ratatui::init();
        let result = run_live_view(&mut terminal, nodes, client, &mut view, interval.unwrap_or(DEFAULT_INTERVAL));
        ratatui::restore();
        drop(terminal);
        return result.map_err(report);
    }
    let fetch = || fetch_snapshot(&mut client, None, scans.then_some(&mut LockScan::while_finding(TABLE_SCAN_TIME)));
    let snapshot = repeat_while_incomplete(fetch, |snapshot| {
        snapshot.silent_nodes.is_empty() && snapshot.lock_list_gaps.iter().all(|gap| silent_node(gap).is_none())
    });
    drop(client);
    view.snapshot = snapshot.map_err(report)?;
    if let Some(error) = view.snapshot.lock_list_error.take() {
        let problem = view.snapshot.health.and_then(|health| health.problem(now_ms()));
        return Err(report(io::Error::other(problem.map_or(error.clone(), |problem| format!("{error}; {problem}")))));
    }
    let mut gaps = Gaps::default();
    gaps.add_silent_nodes(std::mem::take(&mut view.snapshot.silent_nodes));
    gaps.add(view.snapshot.lock_list_gaps.extract_if(.., |gap| !is_only_a_doubt(gap)));
    if view.snapshot.is_lock_list_truncated {
        let problem = match view.snapshot.locks.len() < MAX_LISTED_LOCKS && scans {
            true => "not all keys were scanned, so locks that were taken around Lockgate may be missing",
            false => "the list is truncated",
        };
        gaps.add([format!("{problem}; 'lockgate locks list' prints all locks")]);
    }
    view.describe_gaps().iter().for_each(print_error);
    view.snapshot.describe_freezes().iter().for_each(|freeze| print_error(format_args!("freeze {freeze}")));
    let locks = view.visible_locks().into_iter();
    if as_json {
        print_json(locks.map(LockRow::to_json).collect())?;
    } else {
        let rows: Vec<Vec<String>> = locks.map(|lock| lock_table_cells(lock).to_vec()).collect();
        print(&format_table(&LOCK_TABLE_HEADERS, &[2, 6], &rows))?;
    }
    gaps.report()
}

fn run_live_view(
    terminal: &mut DefaultTerminal,
    nodes: &[ServerTarget],
    client: BlockingClient,
    view: &mut TopView,
    interval: Duration,
) -> io::Result<()> {
    let mut client = Some(client);
    let mut refresh_at = Instant::now();
    let mut scan = LockScan::while_finding(REFRESH_SCAN_TIME);
    loop {
        if refresh_at <= Instant::now() {
            view.refresh_error =
                refresh_top_view(nodes, &mut client, &mut scan, view).err().map(|error| error.to_string());
            refresh_at = Instant::now() + interval;
        }
        terminal.draw(|frame| view.draw(frame))?;
        if event::poll(refresh_at.saturating_duration_since(Instant::now()))?
            && let Event::Key(key) = event::read()?
            && key.kind != KeyEventKind::Release
        {
            let before = (view.selected_lock_key(), view.profile_order(), view.scans);
            let is_ctrl_c = key.code == KeyCode::Char('c') && key.modifiers.contains(KeyModifiers::CONTROL);
            if is_ctrl_c || view.handle_key_press(key.code) {
                return Ok(());
            }
            if (view.selected_lock_key(), view.profile_order(), view.scans) != before {
                refresh_at = Instant::now();
            }
        }
    }
}

/// Fetches a new snapshot. After an error the connection is dropped, and the next refresh connects to a node that answers.
fn refresh_top_view(
    nodes: &[ServerTarget],
    client: &mut Option<BlockingClient>,
    scan: &mut LockScan,
    view: &mut TopView,
) -> io::Result<()> {
    let mut open = match client.take() {
        Some(open) => open,
        None => {
            let server = select_node(nodes).map_err(io::Error::other)?;
            view.server_address = server.to_string();
            server.connect(REPLY_TIMEOUT)?
        }
    };
    let snapshot = fetch_snapshot(&mut open, view.selected_lock_key().as_deref(), view.scans.then_some(scan))?;
    if let Some(profile) = view.profile.as_mut().filter(|_| !snapshot.is_outage()) {
        profile.refresh(&mut open)?;
    }
    *client = Some(open);
    let Snapshot { grant_count, uptime_s, .. } = view.snapshot;
    let seconds = snapshot.uptime_s.saturating_sub(uptime_s);
    let is_same_process = uptime_s > 0 && snapshot.grant_count >= grant_count;
    if is_same_process && seconds > 0 {
        view.grants_per_second = Some((snapshot.grant_count - grant_count) as f64 / seconds as f64);
    }
    view.snapshot = snapshot;
    Ok(())
}
