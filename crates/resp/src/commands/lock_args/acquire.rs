//! Parses the arguments of `LOCK.ACQUIRE`, `LOCK.PRIORITY`, `LOCK.EXTEND` and `LOCK.TRANSFER`.

use std::sync::Arc;

use super::ArgsError;
use super::values::{
    parse_fence, parse_owner, parse_priority, parse_ttl, parse_wait_ms, set_option_once, syntax_error,
};
use crate::protocol::args::lowercase_into;
use crate::protocol::number::parse_safe_integer;
use lockgate_core::domain::{Fence, OwnerId, PriorityLevel};
use lockgate_core::mode::{LIMIT_MAX, LockMode};

const OPTION_NAME_MAX_BYTES: usize = "keepalive".len();

/// Whether a lock is tied to the connection that acquired it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum LockConnectionBinding {
    /// The lock expires at the end of its lease.
    #[default]
    None,
    /// The lease is renewed while the connection is open.
    KeepAlive,
    /// Like `KeepAlive`, and the lock is also released when the connection closes.
    Ephemeral,
}

/// The arguments of `LOCK.ACQUIRE` and `LOCK.PRIORITY`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AcquireArgs {
    pub key: Arc<[u8]>,
    pub owner: OwnerId,
    /// The lease duration; `None` selects the default.
    pub ttl_ms: Option<u64>,
    /// The maximum wait; 0 means do not wait.
    pub wait_ms: u64,
    /// The call waits without blocking its connection, and `LOCK.POLL` reports its outcome.
    pub is_async: bool,
    /// The caller expects to wait for as long as the holder lives, so its wait counts in no statistic.
    pub is_standby: bool,
    pub priority: Option<PriorityLevel>,
    /// Free-form metadata, visible to every client that can read the key.
    pub meta: Arc<[u8]>,
    pub binding: LockConnectionBinding,
    /// The node ends the renewed lock this long after the call's grant.
    pub max_hold_ms: Option<u64>,
    pub mode: LockMode,
    /// If set, the call only resumes the owner's hold with this fencing token, and never takes the lock.
    pub fence: Option<Fence>,
    /// The version of `SUPERSEDE`: the call fails once one with a higher version has asked for the key.
    pub version: Option<u64>,
    /// A grant is answered with its lease besides the fence.
    pub reports_ttl: bool,
    /// See [`LockCommand::exempt_from_lease_limits`](super::LockCommand::exempt_from_lease_limits).
    pub is_exempt: bool,
}

impl AcquireArgs {
    /// The lease that the call must get in full or not at all. `None` if it names none, learns it from the reply or has it renewed.
    #[inline]
    pub fn required_ttl_ms(&self) -> Option<u64> {
        self.ttl_ms.filter(|_| !self.reports_ttl && !self.is_exempt && self.binding == LockConnectionBinding::None)
    }

    /// `lease_ms`, unless that would outlast `MAXHOLD`.
    #[inline]
    pub fn cap_lease_ms(&self, lease_ms: u64) -> u64 {
        self.max_hold_ms.map_or(lease_ms, |max_ms| lease_ms.min(max_ms))
    }

    /// Parses the key, owner and options. `positional_level` is the priority given to `LOCK.PRIORITY`, which has no `PRIORITY` option.
    pub(super) fn parse(
        key: &[u8],
        owner: &[u8],
        positional_level: Option<PriorityLevel>,
        options: &[&[u8]],
    ) -> Result<Self, ArgsError> {
        let owner = parse_owner(owner)?;
        let mut ttl_ms = None;
        let mut wait_ms = None;
        let mut level = None;
        let mut meta = None;
        let mut binding = None;
        let mut remaining = options.iter();
        let mut fence = None;
        let mut shared = None;
        let mut limit = None;
        let mut permits = None;
        let mut asynchronous = None;
        let mut with_ttl = None;
        let mut standby = None;
        let mut max_hold_ms = None;
        let mut version = None;
        while let Some(option) = remaining.next() {
            let mut value = || remaining.next().copied().ok_or_else(|| syntax_error(option));
            match lowercase_into(option, &mut [0; OPTION_NAME_MAX_BYTES]).unwrap_or_default() {
                b"ttl" => set_option_once(&mut ttl_ms, option, parse_ttl(value()?))?,
                b"wait" => set_option_once(&mut wait_ms, option, parse_wait_ms(value()?))?,
                b"priority" if positional_level.is_none() => {
                    set_option_once(&mut level, option, parse_priority(value()?))?
                }
                b"fence" if positional_level.is_none() => set_option_once(&mut fence, option, parse_fence(value()?))?,
                b"shared" => set_option_once(&mut shared, option, Ok(()))?,
                b"async" => set_option_once(&mut asynchronous, option, Ok(()))?,
                b"withttl" => set_option_once(&mut with_ttl, option, Ok(()))?,
                b"standby" => set_option_once(&mut standby, option, Ok(()))?,
                b"maxhold" => set_option_once(&mut max_hold_ms, option, parse_max_hold_ms(value()?))?,
                b"supersede" => set_option_once(&mut version, option, parse_version(value()?))?,
                b"limit" => set_option_once(&mut limit, option, parse_permit_count("LIMIT", value()?))?,
                b"permits" => set_option_once(&mut permits, option, parse_permit_count("PERMITS", value()?))?,
                b"meta" => set_option_once(&mut meta, option, Ok(value()?))?,
                b"keepalive" => set_option_once(&mut binding, option, Ok(LockConnectionBinding::KeepAlive))?,
                b"ephemeral" => set_option_once(&mut binding, option, Ok(LockConnectionBinding::Ephemeral))?,
                _ => return Err(syntax_error(option)),
            }
        }
        let mode = to_mode(shared.is_some(), limit, permits)?;
        let describes_new_hold =
            wait_ms.is_some() || standby.is_some() || level.is_some() || meta.is_some() || !mode.is_exclusive();
        if fence.is_some() && (describes_new_hold || version.is_some() || binding.is_none()) {
            return Err(ArgsError::FenceWithOtherOptions);
        }
        if max_hold_ms.is_some() && binding.is_none() {
            return Err(ArgsError::MaxHoldWithoutRenewal);
        }
        if asynchronous.is_some() && wait_ms.unwrap_or(0) == 0 {
            return Err(ArgsError::AsyncWithoutWait);
        }
        Ok(AcquireArgs {
            key: key.into(),
            owner,
            ttl_ms,
            wait_ms: wait_ms.unwrap_or(0),
            is_async: asynchronous.is_some(),
            is_standby: standby.is_some(),
            priority: positional_level.or(level),
            meta: meta.map(Arc::from).unwrap_or_default(),
            binding: binding.unwrap_or_default(),
            max_hold_ms,
            mode,
            fence,
            version,
            reports_ttl: with_ttl.is_some(),
            is_exempt: false,
        })
    }
}

/// The arguments of `LOCK.EXTEND` and `LOCK.REFRESH`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ExtendArgs {
    pub key: Arc<[u8]>,
    pub owner: OwnerId,
    /// The new lease, counted from now.
    pub ttl_ms: u64,
    pub fence: Option<Fence>,
    /// A success is answered with its lease.
    pub reports_ttl: bool,
    /// See [`LockCommand::exempt_from_lease_limits`](super::LockCommand::exempt_from_lease_limits).
    pub is_exempt: bool,
}

impl ExtendArgs {
    /// Parses the key, the owner, the lease and the options. The caller must have checked the arity.
    pub(super) fn parse(params: &[&[u8]]) -> Result<Self, ArgsError> {
        let mut fence = None;
        let mut with_ttl = None;
        let mut remaining = params[3..].iter();
        while let Some(option) = remaining.next() {
            let mut value = || remaining.next().copied().ok_or_else(|| syntax_error(option));
            match lowercase_into(option, &mut [0; OPTION_NAME_MAX_BYTES]).unwrap_or_default() {
                b"fence" if fence.is_none() => fence = Some(parse_fence(value()?)?),
                b"withttl" => set_option_once(&mut with_ttl, option, Ok(()))?,
                _ => return Err(syntax_error(option)),
            }
        }
        Ok(ExtendArgs {
            key: params[0].into(),
            owner: parse_owner(params[1])?,
            ttl_ms: parse_ttl(params[2])?,
            fence,
            reports_ttl: with_ttl.is_some(),
            is_exempt: false,
        })
    }
}

fn parse_version(text: &[u8]) -> Result<u64, ArgsError> {
    parse_safe_integer(text, 0).ok_or(ArgsError::Version)
}

fn parse_max_hold_ms(text: &[u8]) -> Result<u64, ArgsError> {
    parse_safe_integer(text, 1).ok_or(ArgsError::Milliseconds { option: "MAXHOLD", min: 1 })
}

pub(super) fn parse_permit_count(option: &'static str, text: &[u8]) -> Result<u64, ArgsError> {
    let count = parse_safe_integer(text, 1).filter(|count| *count <= LIMIT_MAX.into());
    count.ok_or(ArgsError::OutOfRange { option, max: LIMIT_MAX.into() })
}

pub(super) fn to_mode(is_shared: bool, limit: Option<u64>, permits: Option<u64>) -> Result<LockMode, ArgsError> {
    match (is_shared, limit, permits) {
        (true, Some(_), _) => Err(ArgsError::SharedWithLimit),
        (_, None, Some(_)) => Err(ArgsError::PermitsWithoutLimit),
        (true, None, None) => Ok(LockMode::SHARED),
        (false, None, None) => Ok(LockMode::EXCLUSIVE),
        (false, Some(limit), permits) => {
            let permits = permits.unwrap_or(1);
            LockMode::counted(limit, permits).ok_or(ArgsError::PermitsAboveLimit { permits, limit })
        }
    }
}

/// The arguments of `LOCK.TRANSFER`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LockTransferArgs {
    pub key: Arc<[u8]>,
    pub from_owner: OwnerId,
    pub to_owner: OwnerId,
    /// The new owner's lease duration; `None` keeps the remaining lease.
    pub ttl_ms: Option<u64>,
    /// If set, the transfer happens only if the current owner holds the lock with this fencing token.
    pub fence: Option<Fence>,
}

impl LockTransferArgs {
    /// Parses `key from to [TTL ms] [FENCE n]`.
    pub(super) fn parse(args: &[&[u8]]) -> Result<Self, ArgsError> {
        let mut ttl_ms = None;
        let mut fence = None;
        let mut remaining = args[3..].iter();
        while let Some(option) = remaining.next() {
            let mut value = || remaining.next().copied().ok_or_else(|| syntax_error(option));
            match lowercase_into(option, &mut [0; OPTION_NAME_MAX_BYTES]).unwrap_or_default() {
                b"ttl" => set_option_once(&mut ttl_ms, option, parse_ttl(value()?))?,
                b"fence" => set_option_once(&mut fence, option, parse_fence(value()?))?,
                _ => return Err(syntax_error(option)),
            }
        }
        Ok(LockTransferArgs {
            key: args[0].into(),
            from_owner: parse_owner(args[1])?,
            to_owner: parse_owner(args[2])?,
            ttl_ms,
            fence,
        })
    }
}
