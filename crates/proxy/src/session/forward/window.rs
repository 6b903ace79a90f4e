//! Limits a session's pending replies on shared links. Reply sizes are unknown in advance, and unread replies must be buffered because the
//! link keeps serving others. The window therefore starts small, and grows for a client that fills it and gets short replies.
//!
//! If large replies follow deep pipelines, a full window of them can arrive faster than the client reads, which disconnects it at
//! `limits.output_buffer`.

/// The initial and minimum limit on a session's pending replies. Most pipelines are shorter.
const REPLY_WINDOW_MIN: u64 = 64;
/// The largest limit on a session's pending replies.
const REPLY_WINDOW_MAX: u64 = 4096;
/// Limit on the expected bytes of a session's pending replies: their number times the recent mean reply size.
const REPLY_WINDOW_MAX_BYTES: u64 = 4 << 20;

/// The adaptive limit on one session's pending replies.
pub struct ReplyWindow {
    size: u64,
    /// The session has reached its limit of pending replies since the last resize.
    was_full: bool,
}

impl Default for ReplyWindow {
    fn default() -> Self {
        ReplyWindow { size: REPLY_WINDOW_MIN, was_full: false }
    }
}

impl ReplyWindow {
    /// How many more requests may be sent while `pending` replies are outstanding.
    pub fn free_slots(&self, pending: u64) -> u64 {
        self.size.saturating_sub(pending)
    }

    /// Records that the window is full. Returns the number of pending replies at which the session should resume.
    pub fn mark_full(&mut self) -> u64 {
        self.was_full = true;
        self.size / 2
    }

    /// Doubles the window if it was full. Large recent replies cap the new size, and can shrink it.
    pub fn resize(&mut self, mean_reply_bytes: impl FnOnce() -> Option<u64>) {
        if !std::mem::take(&mut self.was_full) {
            return;
        }
        let Some(bytes) = mean_reply_bytes() else { return };
        let fits = REPLY_WINDOW_MAX_BYTES / bytes.max(1);
        self.size = (self.size * 2).min(fits).clamp(REPLY_WINDOW_MIN, REPLY_WINDOW_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_replies_grow_the_window_and_long_ones_shrink_it() {
        let mut window = ReplyWindow::default();
        assert_eq!((window.free_slots(0), window.free_slots(60), window.free_slots(99)), (64, 4, 0));
        for _ in 0..10 {
            window.mark_full();
            window.resize(|| Some(5));
        }
        assert_eq!(window.free_slots(0), REPLY_WINDOW_MAX);
        window.mark_full();
        window.resize(|| Some(8 << 10));
        assert_eq!(window.free_slots(0), 512);
        window.mark_full();
        window.resize(|| Some(900 << 10));
        assert_eq!(window.free_slots(0), REPLY_WINDOW_MIN);
    }

    #[test]
    fn a_window_that_was_never_full_keeps_its_initial_size() {
        let mut window = ReplyWindow::default();
        for _ in 0..1000 {
            window.resize(|| Some(5));
        }
        assert_eq!(window.free_slots(0), REPLY_WINDOW_MIN);
    }
}
