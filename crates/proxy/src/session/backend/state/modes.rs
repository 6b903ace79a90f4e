//! The modes that commands have put a dedicated link in, and the cleanup that they require.

use super::effects::{CommandEffect, ReplyMode, SessionChange, StateChange};
use lockgate_core::domain::Resp;
use lockgate_resp::commands::SubscriptionKind;

/// The cleanup that a link needs before another session can use it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum LinkCleanup {
    /// The link carried only stateless commands or completed transactions.
    #[default]
    NotNeeded,
    /// The link needs `RESET` and a new handshake.
    Reset,
    /// The link has state that `RESET` does not clear, and must be closed.
    Close,
}

/// The modes of one connection (`WATCH`, `MONITOR`, tracking and so on), as confirmed by the replies received so far.
#[derive(Default)]
pub struct ConnectionModes {
    pub resp: Resp,
    pub(super) reply_mode: ReplyMode,
    /// Nothing more is sent to the client, not even pub/sub messages.
    pub(super) is_muted: bool,
    pub is_raw_stream: bool,
    pub is_watching_keys: bool,
    pub is_monitor: bool,
    pub is_tracking: bool,
    is_noloop: bool,
    /// Only a command after `CLIENT CACHING` is tracked.
    pub is_optin: bool,
    /// The upstream may have tracked a key for this link, or the link has a flag that can change what a command does.
    pub may_affect_data: bool,
    /// `WAIT` cannot be made to cover the client's writes on other links, so they all have to use this one.
    pub is_noop_write_refused: bool,
    /// The client that receives this connection's invalidations (`CLIENT TRACKING … REDIRECT`), by its Lockgate client ID.
    pub redirect: Option<u64>,
    /// The link has state that ties it to this client until the client disconnects.
    is_pinned_to_client: bool,
    pub has_unresettable_state: bool,
    /// The numbers of subscribed channels, patterns and shard channels.
    pub(super) subscription_counts: [u64; 3],
    required_cleanup: LinkCleanup,
}

impl ConnectionModes {
    pub fn has_no_active_mode(&self) -> bool {
        let has_mode = self.is_raw_stream
            || self.is_watching_keys
            || self.is_tracking
            || self.is_monitor
            || self.is_noop_write_refused
            || self.is_pinned_to_client;
        !has_mode && self.replies_enabled() && !self.is_subscribed()
    }

    pub fn required_cleanup(&self) -> LinkCleanup {
        if self.is_watching_keys { self.required_cleanup.max(LinkCleanup::Reset) } else { self.required_cleanup }
    }

    /// Whether `CLIENT TRACKING … NOLOOP` is on and invalidations go to this client, `client_id`, as pushes.
    pub fn suppresses_own_invalidations(&self, client_id: u64) -> bool {
        self.is_tracking && self.is_noloop && self.redirect.is_none_or(|to| to == client_id && !self.is_subscribed())
    }

    /// Whether tracking is the only mode, and no key has been tracked yet. rueidis leaves its connections like that until it caches a reply.
    pub fn is_tracking_nothing(&self) -> bool {
        let has_other_mode = self.is_watching_keys || self.is_subscribed() || self.is_noloop || self.redirect.is_some();
        self.is_tracking && !(self.may_affect_data || has_other_mode)
    }

    pub fn is_noloop(&self) -> bool {
        self.is_tracking && self.is_noloop
    }

    pub fn is_subscribed(&self) -> bool {
        self.subscription_counts != [0; 3]
    }

    pub fn has_shard_subscription(&self) -> bool {
        self.subscription_counts[SubscriptionKind::Shard as usize] > 0
    }

    /// Whether this is a RESP2 subscriber, which may run only pub/sub commands.
    pub fn is_pubsub_only(&self) -> bool {
        self.resp == Resp::V2 && self.is_subscribed()
    }

    pub fn replies_enabled(&self) -> bool {
        self.reply_mode == ReplyMode::On
    }

    pub fn skips_next_reply(&self) -> bool {
        self.reply_mode == ReplyMode::Skip
    }

    /// Applies a `CLIENT REPLY`. `SKIP` has no effect while replies are off.
    pub fn set_reply_mode(&mut self, mode: ReplyMode) {
        if (self.reply_mode, mode) != (ReplyMode::Off, ReplyMode::Skip) {
            self.reply_mode = mode;
        }
    }

    pub fn clear_reply_skip(&mut self) {
        if self.reply_mode == ReplyMode::Skip {
            self.reply_mode = ReplyMode::On;
        }
    }

    pub fn mute(&mut self) {
        self.is_muted = true;
        self.reply_mode = ReplyMode::Off;
    }

    pub fn require_cleanup(&mut self, cleanup: LinkCleanup) {
        self.required_cleanup = self.required_cleanup.max(cleanup);
    }

    /// Applies the count from a subscribe or unsubscribe reply. Redis adds up channels and patterns, so this subtracts the other kind.
    pub fn set_subscription_count(&mut self, kind: SubscriptionKind, total: u64) {
        let other = match kind {
            SubscriptionKind::Channel => self.subscription_counts[SubscriptionKind::Pattern as usize],
            SubscriptionKind::Pattern => self.subscription_counts[SubscriptionKind::Channel as usize],
            SubscriptionKind::Shard => 0,
        };
        self.subscription_counts[kind as usize] = total.saturating_sub(other);
    }

    pub fn apply(&mut self, change: &StateChange) {
        use StateChange::{Flag, StickyFlag, Tracking, Unknown};
        self.may_affect_data |= matches!(change, Tracking { is_optin: false, .. } | Flag | StickyFlag | Unknown);
        match *change {
            StateChange::Watch => self.is_watching_keys = true,
            StateChange::Unwatch => self.is_watching_keys = false,
            StateChange::Monitor => self.is_monitor = true,
            StateChange::Tracking { redirect, is_noloop, is_optin } => {
                self.is_optin = is_optin;
                (self.is_tracking, self.redirect, self.is_noloop) = (true, redirect, is_noloop);
                // The upstream remembers tracked keys past `TRACKING OFF` and `RESET`, and would notify the next client that enables
                // tracking.
                (self.is_pinned_to_client, self.has_unresettable_state, self.required_cleanup) =
                    (true, true, LinkCleanup::Close);
            }
            StateChange::TrackingOff => (self.is_tracking, self.redirect, self.is_noloop) = (false, None, false),
            StateChange::Flag => self.is_pinned_to_client = true,
            StateChange::StickyFlag => (self.is_pinned_to_client, self.has_unresettable_state) = (true, true),
            StateChange::Unknown => (self.is_pinned_to_client, self.required_cleanup) = (true, LinkCleanup::Close),
            // A queued `CLIENT REPLY SKIP` applies only after the `EXEC` reply. A client that has killed itself stays muted.
            StateChange::ReplyMode(mode) if mode != ReplyMode::Skip && !self.is_muted => self.reply_mode = mode,
            StateChange::Session(SessionChange::Hello { resp: Some(resp), .. }) => self.resp = resp,
            StateChange::Session(SessionChange::Reset) => {
                let ConnectionModes {
                    is_muted,
                    is_raw_stream,
                    may_affect_data,
                    is_pinned_to_client,
                    has_unresettable_state,
                    required_cleanup,
                    ..
                } = *self;
                *self = ConnectionModes {
                    is_muted,
                    is_raw_stream,
                    may_affect_data,
                    is_pinned_to_client,
                    has_unresettable_state,
                    required_cleanup,
                    ..ConnectionModes::default()
                };
            }
            StateChange::ReplyMode(_) | StateChange::Session(_) => {}
        }
    }
}

/// The cleanup that a link needs once a command with this effect has been sent on it.
pub fn link_cleanup_for(effect: &CommandEffect) -> LinkCleanup {
    use StateChange::{Flag, Monitor, ReplyMode, Session, StickyFlag, Tracking, TrackingOff, Unknown, Unwatch, Watch};
    match effect {
        CommandEffect::Channels(_) | CommandEffect::Hello { .. } => LinkCleanup::Reset,
        CommandEffect::StateChange(change) => match change {
            // For an unknown command, the reply determines whether it had any effect.
            Watch | Unwatch | ReplyMode(_) | Unknown => LinkCleanup::NotNeeded,
            Monitor | StickyFlag => LinkCleanup::Close,
            Tracking { .. } | TrackingOff | Flag | Session(_) => LinkCleanup::Reset,
        },
        _ => LinkCleanup::NotNeeded,
    }
}
