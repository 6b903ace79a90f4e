//! `lockgate top`: a live view of the locks of a running Lockgate. Without a terminal, it prints one table.

mod snapshot;
mod view;

use std::io::{self, IsTerminal};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use ratatui::crossterm::event::{self, Event, KeyCode, KeyEventKind, KeyModifiers};
use serde_json::json;

use super::client::{Client, ServerPlace};
use super::table::table;
use super::{FAILURE, print};
use crate::domain::WallClock;
use crate::events::shown;
use crate::text::{escape_json, print_error};
use snapshot::{LockRow, Snapshot, look};
use view::{LOCK_HEAD, Press, TopView, lock_cells};

const CONNECT_MAX: Duration = Duration::from_secs(5);

/// Runs the live view until the user quits, or prints one snapshot for JSON output or without a terminal.
pub(super) fn top(place: &ServerPlace, every: Duration, as_json: bool) -> ExitCode {
    let done = match !as_json && io::stdout().is_terminal() && io::stdin().is_terminal() {
        true => live(place, every).map(|()| ExitCode::SUCCESS),
        false => once(place, as_json),
    };
    match done {
        Ok(code) => code,
        Err(error) => {
            print_error(format_args!("{place}: {}", place.explain(error)));
            ExitCode::from(FAILURE)
        }
    }
}

fn now_ms() -> u64 {
    WallClock::default().unix_us() / 1000
}

fn once(place: &ServerPlace, as_json: bool) -> io::Result<ExitCode> {
    let mut view = TopView::new(place.to_string());
    view.snapshot = look(&mut place.connect(CONNECT_MAX)?, None, now_ms())?;
    if let Some(error) = view.snapshot.list_error.take() {
        return Err(io::Error::other(error));
    }
    if view.snapshot.is_cut {
        print_error("the list is truncated; 'lockgate locks list' prints all locks");
    }
    if as_json {
        let locks = view.locks().into_iter().map(|lock| {
            let LockRow { key, owner, fence, priority, waiters, ttl_ms, held_ms, meta } = lock;
            json!({
                "key": shown(key), "owner": shown(owner), "fence": fence, "priority": priority, "waiters": waiters,
                "ttl_ms": ttl_ms, "held_ms": held_ms, "meta": shown(meta),
            })
        });
        return Ok(print(&escape_json(&format!("{}\n", serde_json::Value::Array(locks.collect())))));
    }
    let rows: Vec<Vec<String>> = view.locks().into_iter().map(|lock| lock_cells(lock).to_vec()).collect();
    Ok(print(&table(&LOCK_HEAD, &[2, 6], &rows)))
}

fn live(place: &ServerPlace, every: Duration) -> io::Result<()> {
    // Connects before switching to the alternate screen, so that a connection error stays visible.
    let mut client = Some(place.connect(CONNECT_MAX)?);
    let mut view = TopView::new(place.to_string());
    let mut terminal = ratatui::init();
    let mut shown = || -> io::Result<()> {
        let mut next = Instant::now();
        loop {
            if next <= Instant::now() {
                refresh(place, &mut client, &mut view);
                next = Instant::now() + every;
            }
            terminal.draw(|frame| view.draw(frame))?;
            if !event::poll(next.saturating_duration_since(Instant::now()))? {
                continue;
            }
            let Event::Key(key) = event::read()? else { continue };
            if key.kind == KeyEventKind::Release {
                continue;
            }
            let press = match key.code {
                KeyCode::Char('c') if key.modifiers.contains(KeyModifiers::CONTROL) => return Ok(()),
                KeyCode::Char(letter) => Press::Letter(letter),
                KeyCode::Enter => Press::Enter,
                KeyCode::Esc => Press::Escape,
                KeyCode::Backspace => Press::Backspace,
                KeyCode::Up => Press::Up,
                KeyCode::Down => Press::Down,
                _ => continue,
            };
            let before = view.selected();
            if view.pressed(press) {
                return Ok(());
            }
            if view.selected() != before {
                next = Instant::now();
            }
        }
    };
    let done = shown();
    ratatui::restore();
    done
}

/// Fetches a new snapshot. After an error the connection is dropped, and the next refresh reconnects.
fn refresh(place: &ServerPlace, client: &mut Option<Client>, view: &mut TopView) {
    let looked = client.take().map_or_else(|| place.connect(CONNECT_MAX), Ok).and_then(|mut open| {
        let snapshot = look(&mut open, view.selected().as_deref(), now_ms())?;
        *client = Some(open);
        Ok(snapshot)
    });
    match looked {
        Ok(snapshot) => {
            let Snapshot { granted, uptime_s, .. } = view.snapshot;
            let seconds = snapshot.uptime_s.saturating_sub(uptime_s);
            let is_same = uptime_s > 0 && snapshot.granted >= granted;
            if is_same && seconds > 0 {
                view.rate = Some((snapshot.granted - granted) as f64 / seconds as f64);
            }
            view.snapshot = snapshot;
            view.trouble = None;
        }
        Err(error) => view.trouble = Some(error.to_string()),
    }
}
