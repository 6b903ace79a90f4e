//! The state, key handling and rendering of `lockgate top`. No terminal I/O.

use std::cmp::Ordering;

use ratatui::Frame;
use ratatui::crossterm::event::KeyCode;
use ratatui::layout::Constraint::{Fill, Length, Min};
use ratatui::layout::{Layout, Rect};
use ratatui::style::{Style, Stylize};
use ratatui::text::Line;
use ratatui::widgets::{Block, Paragraph, Row, Table, TableState};

use super::profile::ProfileView;
use crate::cli::snapshot::{LockRow, Snapshot, WaitEdge};
use crate::cli::table::{escape_truncated, format_duration_ms, now_ms};
use lockgate_core::text::escape;

/// More freezes than this are only counted, so that the locks keep their room.
const MAX_FREEZE_LINES: usize = 3;

const MAX_GAP_LINES: usize = 3;

type LockRowComparator = fn(&LockRow, &LockRow) -> Ordering;

/// The sort orders of the lock table and their names, as the `s` key cycles through them. Ties are sorted by key.
const LOCK_SORT_ORDERS: [(&str, LockRowComparator); 4] = [
    ("waiters", |one, other| other.waiters.cmp(&one.waiters)),
    ("held", |one, other| other.held_ms.cmp(&one.held_ms)),
    ("expires", |one, other| one.ttl_ms.unwrap_or(u64::MAX).cmp(&other.ttl_ms.unwrap_or(u64::MAX))),
    ("key", |_, _| Ordering::Equal),
];

/// The data, sort order, filter and selection of the `lockgate top` screen.
#[derive(Default)]
pub(super) struct TopView {
    pub snapshot: Snapshot,
    pub grants_per_second: Option<f64>,
    /// An index into [`LOCK_SORT_ORDERS`].
    sort_order_index: usize,
    filter: String,
    is_editing_filter: bool,
    /// Show the wait-for graph instead of the lock table.
    shows_wait_graph: bool,
    /// The user has asked for a scan of the upstream's keys.
    pub scans: bool,
    /// Shown instead of the locks while it is set.
    pub profile: Option<ProfileView>,
    selected_row: usize,
    /// The error of the last refresh, if it failed.
    pub refresh_error: Option<String>,
    pub server_address: String,
}

impl TopView {
    pub(super) fn new(server_address: String) -> Self {
        TopView { server_address, ..TopView::default() }
    }

    /// Handles a key press. Returns `true` to quit.
    pub(super) fn handle_key_press(&mut self, key: KeyCode) -> bool {
        if let Some(profile) = &mut self.profile {
            match key {
                KeyCode::Char('p') | KeyCode::Esc => self.profile = None,
                key => profile.handle_key_press(key),
            }
            return key == KeyCode::Char('q');
        }
        match key {
            KeyCode::Char(letter) if self.is_editing_filter => self.filter.push(letter),
            KeyCode::Backspace if self.is_editing_filter => drop(self.filter.pop()),
            KeyCode::Enter => self.is_editing_filter = false,
            KeyCode::Esc => (self.filter, self.is_editing_filter) = (String::new(), false),
            KeyCode::Char('q') => return true,
            KeyCode::Char('/') => self.is_editing_filter = true,
            KeyCode::Char('s') => self.sort_order_index = (self.sort_order_index + 1) % LOCK_SORT_ORDERS.len(),
            KeyCode::Char('p') => self.profile = Some(ProfileView::default()),
            KeyCode::Char('a') => self.scans = !self.scans,
            KeyCode::Char('b') => self.shows_wait_graph = !self.shows_wait_graph,
            KeyCode::Down | KeyCode::Char('j') => self.selected_row += 1,
            KeyCode::Up | KeyCode::Char('k') => self.selected_row = self.selected_row.saturating_sub(1),
            KeyCode::Char(_) | KeyCode::Backspace => {}
            _ => return false,
        }
        self.selected_row = self.selected_row.min(self.visible_locks().len().saturating_sub(1));
        false
    }

    /// The locks that match the filter, sorted.
    pub(super) fn visible_locks(&self) -> Vec<&LockRow> {
        let needle = self.filter.to_lowercase();
        let matches_filter = |bytes: &[u8]| String::from_utf8_lossy(bytes).to_lowercase().contains(&needle);
        let mut locks: Vec<&LockRow> = self.snapshot.locks.iter().collect();
        locks.retain(|lock| {
            [&lock.key, &lock.owner, &lock.meta, &lock.client.describe()].iter().any(|text| matches_filter(text))
        });
        let (_, compare) = LOCK_SORT_ORDERS[self.sort_order_index];
        locks.sort_by(|one, other| compare(one, other).then_with(|| one.key.cmp(&other.key)));
        locks
    }

    /// The key of the highlighted lock, whose wait queue is shown.
    pub(super) fn selected_lock_key(&self) -> Option<Vec<u8>> {
        self.visible_locks().get(self.selected_row).map(|lock| lock.key.clone())
    }

    /// What the profile is ranked by, while it is shown.
    pub(super) fn profile_order(&self) -> Option<&'static str> {
        self.profile.as_ref().map(|profile| profile.order.name())
    }

    /// A line for each thing that the figures lack.
    pub(super) fn describe_gaps(&self) -> Vec<String> {
        let mut lines = self.snapshot.describe_missing_nodes();
        let gaps = self.snapshot.lock_list_gaps.iter().filter(|gap| !lines.contains(gap));
        let gaps: Vec<_> = gaps.map(|gap| format!("{gap}; --scan looks for further locks")).collect();
        lines.extend(gaps);
        lines
    }

    pub(super) fn draw(&self, frame: &mut Frame<'_>) {
        let gap_lines = self.describe_gaps().into_iter().take(MAX_GAP_LINES).map(|gap| Line::from(gap).reversed());
        let notices: Vec<_> = gap_lines.chain(self.freeze_lines()).collect();
        let queue_height = if self.shows_wait_graph || self.profile.is_some() { 0 } else { 9 };
        let heights = [Length(4), Length(notices.len() as u16), Min(5), Length(queue_height), Length(1)];
        let [head, notice_area, body, queue, footer] = Layout::vertical(heights).areas(frame.area());
        frame.render_widget(Paragraph::new(self.header_lines()), head);
        frame.render_widget(Paragraph::new(notices), notice_area);
        if let Some(profile) = &self.profile {
            profile.draw(frame, body);
        } else if self.shows_wait_graph {
            self.draw_wait_graph(frame, body);
        } else {
            self.draw_locks(frame, body);
            self.draw_queue(frame, queue);
        }
        let keys = match (self.is_editing_filter, self.filter.is_empty()) {
            _ if self.profile.is_some() => "q quit   p locks   s sort   ↑↓ select".to_owned(),
            (true, _) => format!("filter: {}_   Enter keeps it, Esc clears it", self.filter),
            (false, true) => {
                "q quit   / filter   s sort   b who blocks whom   p profile   a scan all keys   ↑↓ select".to_owned()
            }
            (false, false) => {
                format!("filter: {}   Esc clears it   s sort   b who blocks whom   p profile   q quit", self.filter)
            }
        };
        frame.render_widget(Paragraph::new(keys).dim(), footer);
    }

    fn header_lines(&self) -> Vec<Line<'static>> {
        let Snapshot { version, uptime_s, grant_count, timeouts, hand_over_p50_p99_ms: [p50, p99], .. } =
            &self.snapshot;
        let address = &self.server_address;
        if let Some(reason) = &self.refresh_error {
            let note = "the figures are unknown; the tables show the last known state";
            return vec![Line::from(escape(format!("{address}: {reason}"))).bold(), Line::from(note).reversed()];
        }
        let title = format!("Lockgate {version} at {address}, up {}", format_duration_ms(uptime_s * 1000));
        let rate = self.grants_per_second.map_or(String::new(), |rate| format!(" ({rate:.0}/s)"));
        let Snapshot { health, health_error, lock_list_error, .. } = &self.snapshot;
        let problem = health.as_ref().and_then(|health| health.problem(now_ms()));
        let waits = self.snapshot.locks.iter().filter_map(|lock| Some((lock.longest_wait_ms?, &lock.key)));
        let longest_wait = waits
            .max()
            .map(|(ms, key)| format!("   longest wait {} for {}", format_duration_ms(ms), escape_truncated(key, 80)));
        vec![
            Line::from(escape(title)).bold(),
            Line::from(format!("all nodes: {}{}", self.snapshot.format_totals(), longest_wait.unwrap_or_default())),
            Line::from(format!(
                "this node: granted {grant_count}{rate}   timed out {timeouts}   hand-over {p50} ms, p99 {p99} ms"
            )),
            match problem.as_ref().or(lock_list_error.as_ref()).or(health_error.as_ref()) {
                Some(problem) => Line::from(escape(problem)).reversed(),
                None => Line::from("the upstream is healthy"),
            },
        ]
    }

    fn freeze_lines(&self) -> Vec<Line<'static>> {
        let freezes = self.snapshot.describe_freezes();
        let other_count = freezes.len().saturating_sub(MAX_FREEZE_LINES);
        let shown = freezes.into_iter().take(MAX_FREEZE_LINES).map(|freeze| format!("freeze {freeze}"));
        let others = (other_count > 0).then(|| format!("and {other_count} more; 'lockgate status' lists all"));
        shown.chain(others).map(|text| Line::from(text).reversed()).collect()
    }

    fn draw_locks(&self, frame: &mut Frame<'_>, area: Rect) {
        let rows = self.visible_locks().into_iter().map(|lock| {
            let row = Row::new(without_fence(lock_table_cells(lock)));
            if lock.ttl_ms.is_none() { row.italic() } else { row }
        });
        let scan = if self.scans { ", scanning all keys" } else { "" };
        let widths = [Fill(2), Fill(1), Length(7), Length(7), Length(7), Length(8), Fill(1)];
        let table = Table::new(rows, widths)
            .header(Row::new(without_fence(LOCK_TABLE_HEADERS)).bold())
            .row_highlight_style(Style::new().reversed())
            .block(Block::bordered().title(format!("locks, by {}{scan}", LOCK_SORT_ORDERS[self.sort_order_index].0)));
        frame.render_stateful_widget(table, area, &mut TableState::new().with_selected(Some(self.selected_row)));
    }

    fn draw_queue(&self, frame: &mut Frame<'_>, area: Rect) {
        let rows = self.snapshot.selected_lock_waiters.iter().enumerate().map(|(index, waiter)| {
            Row::new([
                (index + 1).to_string(),
                escape_truncated(&waiter.owner, 60),
                waiter.priority.clone(),
                format_duration_ms(waiter.waited_ms),
                format_duration_ms(waiter.wait_left_ms),
                escape_truncated(&waiter.node, 40),
                escape_truncated(&waiter.client.describe(), 60),
            ])
        });
        let title_suffix = self.visible_locks().get(self.selected_row).map_or(String::new(), |lock| {
            let fence = if lock.fence == 0 { String::new() } else { format!(", held under fence {}", lock.fence) };
            format!(" for {}{fence}", escape_truncated(&lock.key, 60))
        });
        let problem = self.snapshot.queue_error.as_ref().map(|error| format!(" ({error})")).unwrap_or_default();
        let table = Table::new(rows, [Length(4), Fill(2), Length(8), Length(7), Length(9), Fill(1), Fill(2)])
            .header(Row::new(["", "WAITER", "PRIORITY", "WAITED", "TIMEOUT", "NODE", "CLIENT"]).bold())
            .block(Block::bordered().title(format!("queue{title_suffix}{problem}")));
        frame.render_widget(table, area);
    }

    fn draw_wait_graph(&self, frame: &mut Frame<'_>, area: Rect) {
        let lines: Vec<Line<'static>> = match (&self.snapshot.wait_graph_error, &self.snapshot.wait_for_edges[..]) {
            (Some(error), _) => vec![Line::from(format!("unknown: {error}"))],
            (None, []) if self.snapshot.is_outage() => vec![Line::from("unknown")],
            (None, []) if self.snapshot.waiter_count() == Some(0) && self.snapshot.standby_count() == 0 => {
                vec![Line::from("no waiters")]
            }
            (None, []) => vec![Line::from("no holder is known to block a waiter")],
            (None, edges) => format_wait_graph(edges).into_iter().map(Line::from).collect(),
        };
        frame.render_widget(Paragraph::new(lines).block(Block::bordered().title("who blocks whom")), area);
    }
}

pub(super) const LOCK_TABLE_HEADERS: [&str; 8] =
    ["KEY", "OWNER", "WAITERS", "HELD", "EXPIRES", "PRIORITY", "FENCE", "CLIENT"];

/// The live view shows only the selected lock's fence, which leaves room for owners and clients.
fn without_fence<T>([key, owner, waiters, held, expires, priority, _, client]: [T; 8]) -> [T; 7] {
    [key, owner, waiters, held, expires, priority, client]
}

pub(super) fn lock_table_cells(lock: &LockRow) -> [String; 8] {
    [
        escape_truncated(&lock.key, 80),
        escape_truncated(lock.describe_owner(), 60),
        lock.waiters.to_string(),
        lock.held_ms.map_or(String::new(), format_duration_ms),
        lock.ttl_ms.map_or(if lock.is_free { "" } else { "never" }.to_owned(), format_duration_ms),
        lock.priority.clone(),
        if lock.fence == 0 { String::new() } else { lock.fence.to_string() },
        escape_truncated(&lock.client.describe(), 60),
    ]
}

/// Renders the wait-for graph as trees. Each root is a holder that is not waiting, with its waiters below it. Cycles come last.
pub(super) fn format_wait_graph(edges: &[WaitEdge]) -> Vec<String> {
    let waits = |name: &[u8]| edges.iter().any(|edge| edge.waiter == name);
    let mut roots: Vec<&[u8]> = edges.iter().map(|edge| &edge.holder[..]).filter(|name| !waits(name)).collect();
    roots.sort_unstable();
    roots.dedup();
    let mut lines = Vec::new();
    let mut shown: Vec<&[u8]> = Vec::new();
    for root in roots {
        lines.push(format!("{} holds", escape_truncated(root, 60)));
        append_waiter_lines(edges, root, 1, &mut shown, &mut lines);
    }
    // Waiters that are not shown yet are part of a deadlock cycle, or wait for a lock that is held within one.
    for edge in edges {
        if !shown.contains(&&edge.waiter[..]) {
            lines.push(format!("{} (in a cycle)", escape_truncated(&edge.holder, 60)));
            append_waiter_lines(edges, &edge.holder, 1, &mut shown, &mut lines);
        }
    }
    lines
}

fn append_waiter_lines<'a>(
    edges: &'a [WaitEdge],
    name: &[u8],
    depth: usize,
    shown: &mut Vec<&'a [u8]>,
    lines: &mut Vec<String>,
) {
    for edge in edges.iter().filter(|edge| edge.holder == name) {
        let [resource, waiter] = [&edge.lock_key, &edge.waiter].map(|name| escape_truncated(name, 60));
        let indent = "  ".repeat(depth);
        let waited = format_duration_ms(edge.waited_ms);
        lines.push(format!("{indent}└ {resource}: {waiter} has waited {waited}"));
        // Each waiter's subtree is shown only once, even if several paths lead to it.
        if !shown.contains(&&edge.waiter[..]) {
            shown.push(&edge.waiter);
            append_waiter_lines(edges, &edge.waiter, depth + 1, shown, lines);
        }
    }
}

#[cfg(test)]
mod tests {
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;

    use super::*;
    use crate::cli::snapshot::WaiterRow;

    fn lock(key: &str, owner: &str, waiters: u64, held_ms: u64) -> LockRow {
        let key = key.into();
        let owner = owner.into();
        let held_ms = Some(held_ms);
        LockRow {
            key,
            owner,
            waiters,
            held_ms,
            ttl_ms: Some(30_000),
            fence: 7,
            priority: "normal".into(),
            ..LockRow::default()
        }
    }

    fn view() -> TopView {
        let mut view = TopView::new("here".into());
        view.snapshot = Snapshot {
            locks: vec![
                lock("orders:1", "ann", 0, 9000),
                lock("deploy", "bob", 2, 500),
                lock("orders:2", "cat", 1, 100),
            ],
            selected_lock_waiters: vec![WaiterRow { owner: b"dan".to_vec(), waited_ms: 1500, ..WaiterRow::default() }],
            wait_for_edges: vec![edge("dan", "deploy", "bob"), edge("eve", "orders:2", "dan")],
            ..Snapshot::default()
        };
        view
    }

    fn edge(waiter: &str, resource: &str, holder: &str) -> WaitEdge {
        WaitEdge { waiter: waiter.into(), lock_key: resource.into(), holder: holder.into(), waited_ms: 2000 }
    }

    fn keys(view: &TopView) -> Vec<String> {
        view.visible_locks().iter().map(|lock| escape_truncated(&lock.key, 60)).collect()
    }

    fn screen(view: &TopView) -> String {
        let mut terminal = Terminal::new(TestBackend::new(100, 24)).expect("a screen");
        terminal.draw(|frame| view.draw(frame)).expect("draws");
        let buffer = terminal.backend().buffer().clone();
        let lines = buffer.content().chunks(100).map(|line| line.iter().map(|cell| cell.symbol()).collect::<String>());
        lines.map(|line| line.trim_end().to_owned()).collect::<Vec<_>>().join("\n")
    }

    #[test]
    fn the_sort_key_cycles_through_the_orders() {
        let mut view = view();
        assert_eq!(keys(&view), ["deploy", "orders:2", "orders:1"]);
        view.handle_key_press(KeyCode::Char('s'));
        assert_eq!(keys(&view), ["orders:1", "deploy", "orders:2"], "held longest first");
        for _ in 0..2 {
            view.handle_key_press(KeyCode::Char('s'));
        }
        assert_eq!(keys(&view), ["deploy", "orders:1", "orders:2"]);
    }

    #[test]
    fn the_filter_matches_keys_and_owners() {
        let mut view = view();
        for letter in "/ORD".chars() {
            view.handle_key_press(KeyCode::Char(letter));
        }
        assert_eq!(keys(&view), ["orders:2", "orders:1"]);
        view.handle_key_press(KeyCode::Enter);
        assert!(!view.handle_key_press(KeyCode::Down) && view.selected_lock_key() == Some(b"orders:1".to_vec()));
        view.handle_key_press(KeyCode::Down);
        assert_eq!(view.selected_lock_key(), Some(b"orders:1".to_vec()), "there is nothing below");
        view.handle_key_press(KeyCode::Esc);
        assert_eq!(keys(&view).len(), 3);
        assert!(view.handle_key_press(KeyCode::Char('q')));
    }

    #[test]
    fn the_screen_shows_the_locks_and_the_selected_queue() {
        let rendered = screen(&view());
        for part in ["locks, by waiters", "KEY", "deploy", "bob", "queue for deploy", "dan", "1.5s", "q quit"] {
            assert!(rendered.contains(part), "{part} in\n{rendered}");
        }
    }

    #[test]
    fn the_header_says_whose_figures_it_shows_and_which_are_unknown() {
        let mut view = view();
        let rendered = screen(&view);
        assert!(
            rendered.contains("all nodes: locks 3   waiting 3 ") && rendered.contains("this node: granted"),
            "{rendered}"
        );
        view.snapshot = Snapshot { lock_list_error: Some("UNAVAILABLE".into()), ..Snapshot::default() };
        assert!(screen(&view).contains("locks unknown   waiting unknown   deadlocks unknown"));
    }

    #[test]
    fn a_queue_or_graph_that_cannot_be_read_is_not_shown_as_empty() {
        let mut view = view();
        view.snapshot.queue_error = Some("NOPERM queue".into());
        view.snapshot.wait_graph_error = Some("NOPERM graph".into());
        assert!(screen(&view).contains("(NOPERM queue)"));
        view.handle_key_press(KeyCode::Char('b'));
        assert!(screen(&view).contains("unknown: NOPERM graph"));
    }

    #[test]
    fn the_b_key_shows_the_wait_for_graph() {
        let mut view = view();
        view.handle_key_press(KeyCode::Char('b'));
        let rendered = screen(&view);
        for part in
            ["who blocks whom", "bob holds", "  └ deploy: dan has waited 2.0s", "    └ orders:2: eve has waited 2.0s"]
        {
            assert!(rendered.contains(part), "{part} in\n{rendered}");
        }
        let cycle = [edge("a", "x", "b"), edge("b", "y", "a")];
        assert_eq!(
            format_wait_graph(&cycle),
            [
                "b (in a cycle)",
                "  └ x: a has waited 2.0s",
                "    └ y: b has waited 2.0s",
                "      └ x: a has waited 2.0s"
            ]
        );
    }
}
