//! The profile in `lockgate top`: the families, and the busiest keys of the selected one.

use std::io;

use ratatui::Frame;
use ratatui::crossterm::event::KeyCode;
use ratatui::layout::Constraint::{Fill, Length, Min};
use ratatui::layout::{Layout, Rect};
use ratatui::style::{Style, Stylize};
use ratatui::text::Line;
use ratatui::widgets::{Block, Paragraph, Row, Table, TableState, Wrap};

use crate::cli::args::ProfileOrder;
use crate::cli::client::BlockingClient;
use crate::cli::profile::{PROFILE_HEADERS, ProfileRow};
use crate::cli::snapshot::fetch_list;

/// The indexes into [`PROFILE_HEADERS`] of the columns that fit a terminal narrower than [`ALL_COLUMNS_WIDTH`].
const NARROW_COLUMNS: [usize; 6] = [0, 1, 5, 7, 9, 10];
const ALL_COLUMNS_WIDTH: u16 = 120;

#[derive(Default)]
pub(super) struct ProfileView {
    pub order: ProfileOrder,
    families: Vec<ProfileRow>,
    /// The node's error reply.
    error: Option<String>,
    selected_row: usize,
}

impl ProfileView {
    pub(super) fn refresh(&mut self, client: &mut BlockingClient) -> io::Result<()> {
        let request: [&[u8]; 5] = [b"LOCK.PROFILE", b"COUNT", b"100", b"BY", self.order.name().as_bytes()];
        (self.families, self.error) = fetch_list(client, &request, ProfileRow::parse)?;
        self.select(self.selected_row);
        Ok(())
    }

    pub(super) fn handle_key_press(&mut self, key: KeyCode) {
        match key {
            KeyCode::Char('s') => self.order = self.order.next(),
            KeyCode::Down | KeyCode::Char('j') => self.select(self.selected_row + 1),
            KeyCode::Up | KeyCode::Char('k') => self.select(self.selected_row.saturating_sub(1)),
            _ => {}
        }
    }

    fn select(&mut self, row: usize) {
        self.selected_row = row.min(self.families.len().saturating_sub(1));
    }

    pub(super) fn draw(&self, frame: &mut Frame<'_>, area: Rect) {
        let block = Block::bordered().title(format!("profile of all nodes, by {}", self.order.name()));
        let Some(selected) = self.families.get(self.selected_row) else {
            let text =
                self.error.as_ref().map_or("no lock has been used".to_owned(), |error| format!("unknown: {error}"));
            return frame.render_widget(Paragraph::new(text).block(block), area);
        };
        let [families_area, keys_area] = Layout::vertical([Min(5), Length(8)]).areas(area);
        let is_shown = |column: &usize| area.width >= ALL_COLUMNS_WIDTH || NARROW_COLUMNS.contains(column);
        let columns: Vec<usize> = (0..PROFILE_HEADERS.len()).filter(is_shown).collect();
        let rows = self.families.iter().map(|family| {
            let row = Row::new(columns.iter().map(|column| family.cells[*column].as_str()));
            if family.warning.is_some() { row.bold() } else { row }
        });
        let table = Table::new(rows, columns.iter().map(|column| if *column == 0 { Fill(1) } else { Length(9) }))
            .header(Row::new(columns.iter().map(|column| PROFILE_HEADERS[*column])).bold())
            .row_highlight_style(Style::new().reversed())
            .block(block);
        frame.render_stateful_widget(
            table,
            families_area,
            &mut TableState::new().with_selected(Some(self.selected_row)),
        );
        draw_busiest_keys(frame, keys_area, selected);
    }
}

fn draw_busiest_keys(frame: &mut Frame<'_>, area: Rect, family: &ProfileRow) {
    let keys: Vec<String> = family.hottest.iter().map(|(key, grants)| format!("{key} ({grants})")).collect();
    let warning = family.warning.as_deref().map(|warning| Line::from(warning).bold());
    let lines: Vec<Line<'_>> = warning
        .into_iter()
        .chain(family.overlaps.first().map(|overlap| Line::from(overlap.as_str())))
        .chain([Line::from(keys.join("   "))])
        .collect();
    let block = Block::bordered().title(format!("busiest keys of {}, with their grants", family.cells[0]));
    frame.render_widget(Paragraph::new(lines).wrap(Wrap { trim: true }).block(block), area);
}

#[cfg(test)]
mod tests {
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;
    use redis::Value;

    use super::*;

    fn family(pattern: &'static str, key: &'static str, near_expiry: i64) -> ProfileRow {
        let text = |text: &str| Value::BulkString(text.into());
        ProfileRow::parse(&Value::Map(vec![
            (text("pattern"), text(pattern)),
            (text("waited"), Value::Int(61_000)),
            (text("near_expiry"), Value::Int(near_expiry)),
            (text("hottest"), Value::Array(vec![text(key)])),
            (text("hottest_grants"), Value::Array(vec![Value::Int(2000)])),
        ]))
    }

    fn screen(view: &ProfileView) -> String {
        let mut terminal = Terminal::new(TestBackend::new(80, 20)).unwrap();
        terminal.draw(|frame| view.draw(frame, frame.area())).unwrap();
        terminal.backend().buffer().content().iter().map(|cell| cell.symbol()).collect()
    }

    #[test]
    fn the_selected_family_shows_its_busiest_keys_and_its_warning() {
        let families = vec![family("orders:*", "orders:7", 0), family("mail:*", "mail:\x1b", 3)];
        let mut view = ProfileView { families, ..ProfileView::default() };
        let first = screen(&view);
        assert!(
            ["by waited", "1m01s", "OVERLAPS", "orders:7 (2000)"].iter().all(|part| first.contains(part)),
            "{first}"
        );
        for key in "jjs".chars() {
            view.handle_key_press(KeyCode::Char(key));
        }
        let second = screen(&view);
        assert!(
            ["by held", r"mail:\x1b (2000)", "3 holds used over 80 %"].iter().all(|part| second.contains(part)),
            "{second}"
        );
    }
}
