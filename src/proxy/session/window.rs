//! Limits a session's pending replies on shared links. Reply sizes are unknown in advance, and unread replies must be buffered because the
//! link keeps serving others. The window therefore starts small, and grows for a client that fills it and gets short replies.

/// The initial and minimum window, in replies. Most pipelines are shorter.
const OWED_AT_FIRST: u64 = 64;
/// The maximum window, in replies.
const OWED_MAX: u64 = 4096;
/// Limit on the window size multiplied by the recent mean reply size.
const EXPECTED_MAX: u64 = 4 << 20;

/// The adaptive limit on one session's pending replies.
#[derive(Debug)]
pub(super) struct Window {
    size: u64,
    /// The window has blocked the session since the last resize.
    was_full: bool,
}

impl Default for Window {
    fn default() -> Self {
        Window { size: OWED_AT_FIRST, was_full: false }
    }
}

impl Window {
    /// How many more requests may be sent while `pending` replies are outstanding.
    pub(super) fn room(&self, owed: u64) -> u64 {
        self.size.saturating_sub(owed)
    }

    /// Records that the window is full. Returns the number of pending replies at which the session should resume.
    pub(super) fn holds_back(&mut self) -> u64 {
        self.was_full = true;
        self.size / 2
    }

    /// If the window was full, doubles it, capped according to the mean size of the recent replies.
    pub(super) fn goes_on(&mut self, reply_size: impl FnOnce() -> Option<u64>) {
        if !std::mem::take(&mut self.was_full) {
            return;
        }
        let Some(bytes) = reply_size() else { return };
        let fits = EXPECTED_MAX / bytes.max(1);
        self.size = (self.size * 2).min(fits).clamp(OWED_AT_FIRST, OWED_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_replies_open_it_and_long_ones_close_it() {
        let mut window = Window::default();
        assert_eq!((window.room(0), window.room(60), window.room(99)), (64, 4, 0));
        for _ in 0..10 {
            window.holds_back();
            window.goes_on(|| Some(5));
        }
        assert_eq!(window.room(0), OWED_MAX);
        window.holds_back();
        window.goes_on(|| Some(8 << 10));
        assert_eq!(window.room(0), 512);
        window.holds_back();
        window.goes_on(|| Some(900 << 10));
        assert_eq!(window.room(0), OWED_AT_FIRST);
    }

    #[test]
    fn a_client_that_never_needed_it_has_no_more_than_at_first() {
        let mut window = Window::default();
        for _ in 0..1000 {
            window.goes_on(|| Some(5));
        }
        assert_eq!(window.room(0), OWED_AT_FIRST);
    }
}
