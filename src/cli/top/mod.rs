//! `lockgate top`: a live view of the locks of a running Lockgate. Without a terminal, it prints one table.

mod snapshot;
mod view;

use std::io::{self, IsTerminal};
use std::time::{Duration, Instant};

use ratatui::crossterm::event::{self, Event, KeyCode, KeyEventKind, KeyModifiers};
use serde_json::json;

use super::client::{BlockingClient, ServerTarget};
use super::output::{Outcome, print, print_json_array};
use super::table::format_table;
use lockgate_core::domain::WallClock;
use lockgate_telemetry::events::bytes_to_json;
use lockgate_telemetry::log::print_error;
use snapshot::{LockRow, Snapshot, fetch_snapshot};
use view::{KeyPress, LOCK_HEADERS, TopView, lock_cells};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs the live view until the user quits, or prints one snapshot for JSON output or without a terminal.
pub(super) fn top(server: &ServerTarget, interval: Duration, as_json: bool) -> Outcome {
    if !as_json && io::stdout().is_terminal() && io::stdin().is_terminal() {
        return run_live_view(server, interval).map_err(|error| server.report_error(error));
    }
    print_once(server, as_json)
}

fn now_ms() -> u64 {
    WallClock::default().unix_us() / 1000
}

fn print_once(server: &ServerTarget, as_json: bool) -> Outcome {
    let mut view = TopView::new(server.to_string());
    let snapshot = server.connect(CONNECT_TIMEOUT).and_then(|mut client| fetch_snapshot(&mut client, None, now_ms()));
    view.snapshot = snapshot.map_err(|error| server.report_error(error))?;
    if let Some(error) = view.snapshot.list_error.take() {
        return Err(server.report_error(io::Error::other(error)));
    }
    if view.snapshot.is_truncated {
        print_error("the list is truncated; 'lockgate locks list' prints all locks");
    }
    if as_json {
        let locks = view.visible_locks().into_iter().map(|lock| {
            let LockRow { key, owner, fence, priority, waiters, ttl_ms, held_ms, meta } = lock;
            json!({
                "key": bytes_to_json(key), "owner": bytes_to_json(owner), "fence": fence, "priority": priority, "waiters": waiters,
                "ttl_ms": ttl_ms, "held_ms": held_ms, "meta": bytes_to_json(meta),
            })
        });
        return print_json_array(locks);
    }
    let rows: Vec<Vec<String>> = view.visible_locks().into_iter().map(|lock| lock_cells(lock).to_vec()).collect();
    print(&format_table(&LOCK_HEADERS, &[2, 6], &rows))
}

fn run_live_view(server: &ServerTarget, interval: Duration) -> io::Result<()> {
    // Connects before switching to the alternate screen, so that a connection error stays visible.
    let mut client = Some(server.connect(CONNECT_TIMEOUT)?);
    let mut view = TopView::new(server.to_string());
    let mut terminal = ratatui::init();
    let mut event_loop = || -> io::Result<()> {
        let mut next = Instant::now();
        loop {
            if next <= Instant::now() {
                refresh(server, &mut client, &mut view);
                next = Instant::now() + interval;
            }
            terminal.draw(|frame| view.draw(frame))?;
            if !event::poll(next.saturating_duration_since(Instant::now()))? {
                continue;
            }
            let Event::Key(key) = event::read()? else { continue };
            if key.kind == KeyEventKind::Release {
                continue;
            }
            let key_press = match key.code {
                KeyCode::Char('c') if key.modifiers.contains(KeyModifiers::CONTROL) => return Ok(()),
                KeyCode::Char(letter) => KeyPress::Char(letter),
                KeyCode::Enter => KeyPress::Enter,
                KeyCode::Esc => KeyPress::Escape,
                KeyCode::Backspace => KeyPress::Backspace,
                KeyCode::Up => KeyPress::Up,
                KeyCode::Down => KeyPress::Down,
                _ => continue,
            };
            let before = view.selected();
            if view.handle_key(key_press) {
                return Ok(());
            }
            if view.selected() != before {
                next = Instant::now();
            }
        }
    };
    let result = event_loop();
    ratatui::restore();
    result
}

/// Fetches a new snapshot. After an error the connection is dropped, and the next refresh reconnects.
fn refresh(server: &ServerTarget, client: &mut Option<BlockingClient>, view: &mut TopView) {
    let result = client.take().map_or_else(|| server.connect(CONNECT_TIMEOUT), Ok).and_then(|mut open| {
        let snapshot = fetch_snapshot(&mut open, view.selected().as_deref(), now_ms())?;
        *client = Some(open);
        Ok(snapshot)
    });
    match result {
        Ok(snapshot) => {
            let Snapshot { granted, uptime_s, .. } = view.snapshot;
            let seconds = snapshot.uptime_s.saturating_sub(uptime_s);
            let is_same_process = uptime_s > 0 && snapshot.granted >= granted;
            if is_same_process && seconds > 0 {
                view.grants_per_second = Some((snapshot.granted - granted) as f64 / seconds as f64);
            }
            view.snapshot = snapshot;
            view.refresh_error = None;
        }
        Err(error) => view.refresh_error = Some(error.to_string()),
    }
}
