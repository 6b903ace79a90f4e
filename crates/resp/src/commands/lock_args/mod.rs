//! Parses `LOCK.*` commands into typed requests.
//!
//! ```text
//! LOCK.ACQUIRE    key owner [TTL ms] [WAIT ms [ASYNC]] [PRIORITY level] [META text] [KEEPALIVE | EPHEMERAL] [SHARED | LIMIT n [PERMITS k]]
//!                 [WITHTTL] [STANDBY] [MAXHOLD ms] [SUPERSEDE n]
//! LOCK.ACQUIRE    key owner [TTL ms] FENCE n KEEPALIVE | EPHEMERAL [WITHTTL] [MAXHOLD ms]
//! LOCK.PRIORITY   key owner level [TTL ms] [WAIT ms [ASYNC]] [META text] [KEEPALIVE | EPHEMERAL] [SHARED | LIMIT n [PERMITS k]]
//! LOCK.POLL       [WAIT ms]
//! LOCK.RELEASE    key owner [FENCE n]
//! LOCK.EXTEND     key owner ttl [FENCE n] [WITHTTL] (also LOCK.REFRESH)
//! LOCK.GUARD      key fence command [arg …]
//! LOCK.TRANSFER   key from to [TTL ms] [FENCE n]
//! LOCK.CANCEL     key owner
//! LOCK.PROMOTE    key owner level
//! LOCK.POSITION   key owner
//! LOCK.INFO       key
//! LOCK.HOLDERS    key [OWNER owner]
//! LOCK.OBSERVE    key fence [WAIT ms]
//! LOCK.QUEUE      key [COUNT n]
//! LOCK.HISTORY    key [COUNT n] [OWNER owner | WHO pattern] [SINCE ms] [UNTIL ms] [GLOB]
//! LOCK.PROFILE    [COUNT n] [BY waited | held | grants | overruns]
//! LOCK.LIST       cursor [MATCH glob] [COUNT n] [OWNER owner] [NOSCAN]
//! LOCK.FORCE      key [OWNER owner [FENCE n]]
//! LOCK.FREEZE     glob reason [TTL ms] [ALLOW level]
//! LOCK.THAW       glob
//! LOCK.FORGET     family
//! LOCK.ACQUIREALL numkeys key… owner [TTL ms] [WAIT ms] [PRIORITY level]
//! LOCK.ACQUIREANY numkeys key… owner [the options of an exclusive LOCK.ACQUIRE, but FENCE and SUPERSEDE]
//! LOCK.RELEASEALL numkeys key… owner
//! LOCK.SLOWLOG    GET [count] | RESET | LEN
//! LOCK.CONFIG     GET glob… | SET name value… | SETALL name value…
//! LOCK.DEADLOCKS  [COUNT n]
//! LOCK.IMPORT key owner TTL ms [FENCE fence] [SINCE unix-ms] [PRIORITY level] [META text] [SHARED | LIMIT n [PERMITS k]]
//! LOCK.IMPORT key value PLAIN [TTL ms]
//! LOCK.FREEZES, LOCK.GRAPH, LOCK.STATS, LOCK.HEALTH, LOCK.NODES, LOCK.CLEANUP, LOCK.ENDGUARD, LOCK.HELP
//! ```

mod acquire;
mod error;
mod force;
mod freeze;
mod import;
mod multi_key;
mod operator;
mod values;

use std::slice;
use std::sync::Arc;

pub use acquire::{AcquireArgs, ExtendArgs, LockConnectionBinding, LockTransferArgs};
pub use error::ArgsError;
pub use force::ForceCondition;
pub use freeze::FreezeArgs;
pub use import::{ImportArgs, ImportedHold};
pub use multi_key::{AcquireAllArgs, AcquireAnyArgs};
pub use operator::{HistoryArgs, LockConfigArgs, LockListArgs, ProfileArgs, ProfileOrder, SlowLogArgs};

use super::lock_spec::find_lock_command;
use lockgate_core::domain::{Fence, OwnerId, PriorityLevel};
use values::{
    parse_count, parse_fence, parse_owner, parse_priority, parse_seen_fence, parse_single_option, parse_wait_ms,
    syntax_error, unknown_command_error,
};

/// A parsed `LOCK.*` command, classified by the component that executes it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LockRequest {
    /// Executed by the lock engine.
    Engine(LockCommand),
    /// `LOCK.GUARD`, which the client's session executes on a dedicated upstream connection.
    Guard(LockGuardArgs),
    /// `LOCK.CONFIG`, which applies to the whole process.
    Config(LockConfigArgs),
    /// `LOCK.POLL`, which concerns only the client's connection.
    Poll {
        wait_ms: u64,
    },
    Help,
}

impl LockRequest {
    /// Parses a command, including its name.
    pub fn parse(args: &[&[u8]]) -> Result<LockRequest, ArgsError> {
        match check_name_and_arity(args)? {
            "lock.guard" => {
                let guarded_command = args[3..].iter().map(|arg| arg.to_vec()).collect();
                Ok(LockRequest::Guard(LockGuardArgs {
                    key: args[1].into(),
                    fence: parse_fence(args[2])?,
                    guarded_command,
                }))
            }
            "lock.config" => LockConfigArgs::parse(&args[1..]).map(LockRequest::Config),
            "lock.poll" => {
                let wait_ms = parse_single_option("wait", &args[1..])?.map(parse_wait_ms).transpose()?.unwrap_or(0);
                Ok(LockRequest::Poll { wait_ms })
            }
            "lock.help" => Ok(LockRequest::Help),
            name => LockCommand::parse_with_name(name, args).map(LockRequest::Engine),
        }
    }

    /// The lock keys of the request. Excludes the keys of the command nested in `LOCK.GUARD`.
    pub fn keys(&self) -> &[Arc<[u8]>] {
        match self {
            LockRequest::Engine(command) => command.keys(),
            LockRequest::Guard(guard) => slice::from_ref(&guard.key),
            LockRequest::Config(_) | LockRequest::Poll { .. } | LockRequest::Help => &[],
        }
    }
}

/// The arguments of `LOCK.GUARD`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LockGuardArgs {
    pub key: Arc<[u8]>,
    /// The guarded command runs only if the lock is held with this fencing token.
    pub fence: Fence,
    /// The guarded command, starting with its name.
    pub guarded_command: Vec<Vec<u8>>,
}

/// A `LOCK.*` command that the lock engine executes. `LOCK.PRIORITY` is an `Acquire`, and `LOCK.REFRESH` is an `Extend`.
///
/// - With a `fence`, the command applies only if the lock is held with that fence.
/// - `count` limits the reply to the first waiters or the newest deadlocks.
/// - `keys` contains no duplicates.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LockCommand {
    Acquire(AcquireArgs),
    Release {
        key: Arc<[u8]>,
        owner: OwnerId,
        fence: Option<Fence>,
    },
    Extend(ExtendArgs),
    Transfer(LockTransferArgs),
    Import(Box<ImportArgs>),
    Info {
        key: Arc<[u8]>,
    },
    Holders {
        key: Arc<[u8]>,
        owner: Option<OwnerId>,
    },
    Observe {
        key: Arc<[u8]>,
        seen_fence: i64,
        wait_ms: u64,
    },
    Position {
        key: Arc<[u8]>,
        owner: OwnerId,
    },
    Cancel {
        key: Arc<[u8]>,
        owner: OwnerId,
    },
    Promote {
        key: Arc<[u8]>,
        owner: OwnerId,
        priority: PriorityLevel,
    },
    Queue {
        key: Arc<[u8]>,
        count: Option<u64>,
    },
    History(HistoryArgs),
    Profile(ProfileArgs),
    List(LockListArgs),
    Force {
        key: Arc<[u8]>,
        condition: Option<ForceCondition>,
    },
    Freeze(FreezeArgs),
    Thaw {
        pattern: Vec<u8>,
    },
    Freezes,
    Forget {
        family: Vec<u8>,
    },
    AcquireAll(AcquireAllArgs),
    AcquireAny(Box<AcquireAnyArgs>),
    ReleaseAll {
        keys: Vec<Arc<[u8]>>,
        owner: OwnerId,
    },
    SlowLog(SlowLogArgs),
    Stats,
    Nodes,
    Health,
    Cleanup,
    /// Ends the restart guard.
    EndGuard,
    Graph,
    Deadlocks {
        count: Option<u64>,
    },
}

impl LockCommand {
    /// Parses a command, including its name.
    pub fn parse(args: &[&[u8]]) -> Result<LockCommand, ArgsError> {
        LockCommand::parse_with_name(check_name_and_arity(args)?, args)
    }

    /// Parses `args` for the command `name`. The caller must have checked the arity.
    fn parse_with_name(name: &'static str, args: &[&[u8]]) -> Result<LockCommand, ArgsError> {
        let params = &args[1..];
        let key = || Arc::<[u8]>::from(params[0]);
        Ok(match name {
            "lock.acquire" => LockCommand::Acquire(AcquireArgs::parse(params[0], params[1], None, &params[2..])?),
            "lock.priority" => {
                let positional_level = parse_priority(params[2])?;
                LockCommand::Acquire(AcquireArgs::parse(params[0], params[1], Some(positional_level), &params[3..])?)
            }
            "lock.release" => {
                let fence = parse_single_option("fence", &params[2..])?.map(parse_fence).transpose()?;
                LockCommand::Release { key: key(), owner: parse_owner(params[1])?, fence }
            }
            "lock.extend" | "lock.refresh" => LockCommand::Extend(ExtendArgs::parse(params)?),
            "lock.transfer" => LockCommand::Transfer(LockTransferArgs::parse(params)?),
            "lock.import" => LockCommand::Import(Box::new(ImportArgs::parse(params)?)),
            "lock.info" => LockCommand::Info { key: key() },
            "lock.holders" => LockCommand::Holders {
                key: key(),
                owner: parse_single_option("owner", &params[1..])?.map(parse_owner).transpose()?,
            },
            "lock.observe" => {
                let wait_ms = parse_single_option("wait", &params[2..])?.map(parse_wait_ms).transpose()?.unwrap_or(0);
                LockCommand::Observe { key: key(), seen_fence: parse_seen_fence(params[1])?, wait_ms }
            }
            "lock.position" => LockCommand::Position { key: key(), owner: parse_owner(params[1])? },
            "lock.cancel" => LockCommand::Cancel { key: key(), owner: parse_owner(params[1])? },
            "lock.promote" => LockCommand::Promote {
                key: key(),
                owner: parse_owner(params[1])?,
                priority: parse_priority(params[2])?,
            },
            "lock.queue" => {
                let count = parse_single_option("count", &params[1..])?.map(parse_count).transpose()?;
                LockCommand::Queue { key: key(), count }
            }
            "lock.history" => LockCommand::History(HistoryArgs::parse(params)?),
            "lock.profile" => LockCommand::Profile(ProfileArgs::parse(params)?),
            "lock.list" => LockCommand::List(LockListArgs::parse(params)?),
            "lock.force" => LockCommand::Force { key: key(), condition: ForceCondition::parse(&params[1..])? },
            "lock.freeze" => LockCommand::Freeze(FreezeArgs::parse(params)?),
            "lock.thaw" => LockCommand::Thaw { pattern: params[0].to_vec() },
            "lock.forget" => LockCommand::Forget { family: params[0].to_vec() },
            "lock.freezes" => LockCommand::Freezes,
            "lock.acquireall" => LockCommand::AcquireAll(AcquireAllArgs::parse(params)?),
            "lock.acquireany" => LockCommand::AcquireAny(Box::new(AcquireAnyArgs::parse(params)?)),
            "lock.releaseall" => match multi_key::parse_keys_and_owner(params, multi_key::LOCK_KEYS_PER_COMMAND_MAX)? {
                (keys, owner, []) => LockCommand::ReleaseAll { keys, owner },
                (_, _, [option, ..]) => return Err(syntax_error(option)),
            },
            "lock.slowlog" => LockCommand::SlowLog(SlowLogArgs::parse(params)?),
            "lock.stats" => LockCommand::Stats,
            "lock.nodes" => LockCommand::Nodes,
            "lock.health" => LockCommand::Health,
            "lock.cleanup" => LockCommand::Cleanup,
            "lock.endguard" => LockCommand::EndGuard,
            "lock.graph" => LockCommand::Graph,
            "lock.deadlocks" => {
                LockCommand::Deadlocks { count: parse_single_option("count", params)?.map(parse_count).transpose()? }
            }
            _ => return Err(unknown_command_error(args)),
        })
    }

    /// Lets an acquire or an extension ignore `max_ttl` and `max_hold`, unless a restart guard relies on them. No client can ask for that.
    pub fn exempt_from_lease_limits(&mut self) {
        if let LockCommand::Acquire(AcquireArgs { is_exempt, .. }) | LockCommand::Extend(ExtendArgs { is_exempt, .. }) =
            self
        {
            *is_exempt = true;
        }
    }

    /// The owner and the options of a command that acquires one lock.
    #[inline]
    pub fn acquire_args(&self) -> Option<&AcquireArgs> {
        match self {
            LockCommand::Acquire(args) => Some(args),
            LockCommand::AcquireAny(args) => Some(&args.acquire),
            _ => None,
        }
    }

    /// Whether the command can wait without blocking.
    #[inline]
    pub fn is_async(&self) -> bool {
        self.acquire_args().is_some_and(|args| args.is_async)
    }

    /// Whether the command can block, like `BLPOP`.
    #[inline]
    pub fn may_wait(&self) -> bool {
        match self {
            LockCommand::AcquireAll(args) => args.wait_ms > 0,
            LockCommand::Observe { wait_ms, .. } => *wait_ms > 0,
            _ => self.acquire_args().is_some_and(|args| args.wait_ms > 0 && !args.is_async),
        }
    }

    /// Whether the command can wait, with or without blocking.
    #[inline]
    pub fn has_wait(&self) -> bool {
        self.may_wait() || self.is_async()
    }

    #[inline]
    pub fn priority(&self) -> Option<PriorityLevel> {
        match self {
            LockCommand::Acquire(args) => args.priority,
            LockCommand::AcquireAll(args) => args.priority,
            LockCommand::AcquireAny(args) => args.acquire.priority,
            LockCommand::Promote { priority, .. } => Some(*priority),
            _ => None,
        }
    }

    /// Whether the command can grant, extend, transfer, import or force-release a lock. An owner's own release does not count.
    #[inline]
    pub fn changes_holder_or_lease(&self) -> bool {
        matches!(
            self,
            LockCommand::Acquire(_)
                | LockCommand::AcquireAll(_)
                | LockCommand::AcquireAny(_)
                | LockCommand::Extend(_)
                | LockCommand::Transfer(_)
                | LockCommand::Import(_)
                | LockCommand::Force { .. }
        )
    }

    /// Whether the command changes state that other clients depend on, without changing who holds a lock.
    pub fn affects_other_clients(&self) -> bool {
        matches!(
            self,
            LockCommand::Promote { .. }
                | LockCommand::Cancel { .. }
                | LockCommand::Cleanup
                | LockCommand::EndGuard
                | LockCommand::Freeze(_)
                | LockCommand::Thaw { .. }
                | LockCommand::Forget { .. }
                | LockCommand::SlowLog(SlowLogArgs::Reset)
        )
    }

    /// The pattern of the keys that the command changes, if it has one in place of keys.
    pub fn changed_pattern(&self) -> Option<&[u8]> {
        match self {
            LockCommand::Freeze(FreezeArgs { pattern, .. })
            | LockCommand::Thaw { pattern }
            | LockCommand::Forget { family: pattern } => Some(pattern),
            _ => None,
        }
    }

    /// Whether Lockgate must keep working on the command in the background, because the client may wait or the lease is renewed for it.
    #[inline]
    pub fn needs_background_work(&self) -> bool {
        self.may_wait() || self.may_have_outcome()
    }

    /// Whether the command can lead to an outcome for `LOCK.POLL`: the end of an `ASYNC` wait, or the loss of a renewed lock.
    #[inline]
    pub fn may_have_outcome(&self) -> bool {
        self.acquire_args().is_some_and(|args| args.is_async || args.binding != LockConnectionBinding::None)
    }

    /// The lock keys of the command. Empty for commands that are not about specific keys.
    #[inline]
    pub fn keys(&self) -> &[Arc<[u8]>] {
        match self {
            LockCommand::Acquire(args) => slice::from_ref(&args.key),
            LockCommand::Transfer(args) => slice::from_ref(&args.key),
            LockCommand::Import(args) => slice::from_ref(&args.key),
            LockCommand::Release { key, .. }
            | LockCommand::Extend(ExtendArgs { key, .. })
            | LockCommand::Info { key }
            | LockCommand::Holders { key, .. }
            | LockCommand::Observe { key, .. }
            | LockCommand::Position { key, .. }
            | LockCommand::Cancel { key, .. }
            | LockCommand::Promote { key, .. }
            | LockCommand::Queue { key, .. }
            | LockCommand::History(HistoryArgs { key, .. })
            | LockCommand::Force { key, .. } => slice::from_ref(key),
            LockCommand::AcquireAll(args) => &args.keys,
            LockCommand::AcquireAny(args) => &args.keys,
            LockCommand::ReleaseAll { keys, .. } => keys,
            LockCommand::List(_)
            | LockCommand::Profile(_)
            | LockCommand::Freeze(_)
            | LockCommand::Thaw { .. }
            | LockCommand::Forget { .. }
            | LockCommand::Freezes
            | LockCommand::SlowLog(_)
            | LockCommand::Stats
            | LockCommand::Nodes
            | LockCommand::Health
            | LockCommand::Cleanup
            | LockCommand::EndGuard
            | LockCommand::Graph
            | LockCommand::Deadlocks { .. } => &[],
        }
    }

    /// Returns an error message if an owner or `META` is longer than `limits` allows. The limits exist because both are copied into the
    /// lock's value, the wait queue entry and every script that may grant the lock.
    pub fn arg_too_long_error(&self, limits: &LockArgLimits) -> Option<String> {
        let check = |label: &str, len: usize, limit: u64, setting: &str| {
            (len as u64 > limit).then(|| {
                format!("ERR {label} has {len} bytes, and at most {limit} are allowed; shorten it, or raise {setting}")
            })
        };
        let meta = self.acquire_args().map_or(0, |args| args.meta.len());
        let owners = self.owners().into_iter().flatten();
        let owner = owners.map(|owner| owner.as_bytes().len()).max().unwrap_or(0);
        check("the owner", owner, limits.owner_max_bytes, "limits.owner")
            .or_else(|| check("META", meta, limits.meta_max_bytes, "limits.meta"))
    }

    fn owners(&self) -> [Option<&OwnerId>; 2] {
        match self {
            LockCommand::Acquire(args) => [Some(&args.owner), None],
            LockCommand::AcquireAll(args) => [Some(&args.owner), None],
            LockCommand::AcquireAny(args) => [Some(&args.acquire.owner), None],
            LockCommand::Transfer(args) => [Some(&args.from_owner), Some(&args.to_owner)],
            LockCommand::Release { owner, .. }
            | LockCommand::ReleaseAll { owner, .. }
            | LockCommand::Extend(ExtendArgs { owner, .. })
            | LockCommand::Position { owner, .. }
            | LockCommand::Cancel { owner, .. }
            | LockCommand::Promote { owner, .. } => [Some(owner), None],
            // An imported hold was granted under the limits of another deployment.
            LockCommand::Import(_)
            | LockCommand::Info { .. }
            | LockCommand::Holders { .. }
            | LockCommand::Queue { .. }
            | LockCommand::History { .. }
            | LockCommand::Force { .. }
            | LockCommand::Observe { .. }
            | LockCommand::Freeze(_)
            | LockCommand::Thaw { .. }
            | LockCommand::Forget { .. }
            | LockCommand::Freezes
            | LockCommand::List(_)
            | LockCommand::SlowLog(_)
            | LockCommand::Stats
            | LockCommand::Nodes
            | LockCommand::Health
            | LockCommand::Cleanup
            | LockCommand::EndGuard
            | LockCommand::Profile(_)
            | LockCommand::Graph
            | LockCommand::Deadlocks { .. } => [None, None],
        }
    }
}

/// Size limits for the arguments of `LOCK.*` commands, from the `[limits]` configuration section.
#[derive(Clone, Copy, Debug)]
pub struct LockArgLimits {
    /// Maximum owner length, in bytes.
    pub owner_max_bytes: u64,
    /// Maximum `META` length, in bytes.
    pub meta_max_bytes: u64,
}

/// Looks up the command and checks its arity. Returns the canonical lowercase name.
fn check_name_and_arity(args: &[&[u8]]) -> Result<&'static str, ArgsError> {
    let spec = args.first().and_then(|name| find_lock_command(name)).ok_or_else(|| unknown_command_error(args))?;
    if spec.accepts_arg_count(args.len()) { Ok(spec.name) } else { Err(ArgsError::WrongArity(spec.name.to_owned())) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::number::MAX_SAFE_INTEGER;

    fn parse(line: &str) -> Result<LockCommand, String> {
        let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        LockCommand::parse(&args).map_err(|error| error.to_string())
    }

    fn acquire_args(line: &str) -> AcquireArgs {
        match parse(line) {
            Ok(LockCommand::Acquire(args)) => args,
            other => panic!("{line}: {other:?}"),
        }
    }

    #[test]
    fn options_come_in_any_order_and_any_case() {
        let all = acquire_args("lock.Acquire k ann meta m wait 0 Priority HIGH ttl 9007199254740991 ephemeral");
        assert_eq!(
            (all.ttl_ms, all.wait_ms, all.priority, all.binding),
            (Some(MAX_SAFE_INTEGER), 0, Some(PriorityLevel::High), LockConnectionBinding::Ephemeral)
        );
        assert_eq!(&*all.meta, b"m");
        assert_eq!(acquire_args("LOCK.PRIORITY k ann 3 WAIT 5").priority, Some(PriorityLevel::Critical));
        assert_eq!(acquire_args("LOCK.ACQUIRE k ann").priority, None);
        assert_eq!(acquire_args("LOCK.ACQUIRE k ann").binding, LockConnectionBinding::None);
        assert!(parse("LOCK.ACQUIRE k ann WAIT 5").unwrap().may_wait());
        assert!(!parse("LOCK.ACQUIRE k ann WAIT 0").unwrap().may_wait());
    }

    #[test]
    fn a_repeated_or_unknown_option_is_a_syntax_error_that_names_it() {
        for (line, option) in [
            ("LOCK.ACQUIRE k ann TTL 5 ttl 5", "ttl"),
            ("LOCK.ACQUIRE k ann KEEPALIVE EPHEMERAL", "EPHEMERAL"),
            ("LOCK.ACQUIRE k ann KEEPALIVE KEEPALIVE", "KEEPALIVE"),
            ("LOCK.ACQUIRE k ann WAIT", "WAIT"),
            ("LOCK.ACQUIRE k ann NOW", "NOW"),
            ("LOCK.PRIORITY k ann high PRIORITY high", "PRIORITY"),
            ("LOCK.RELEASE k ann FENCE", "FENCE"),
            ("LOCK.RELEASE k ann FENCE 1 FENCES 1", "FENCES"),
            ("LOCK.EXTEND k ann 5 TTL 5", "TTL"),
            ("LOCK.RELEASEALL 1 k ann TTL", "TTL"),
        ] {
            assert_eq!(parse(line), Err(format!("ERR syntax error at '{option}'")), "{line}");
        }
    }

    #[test]
    fn a_number_is_plain_decimal_within_its_bounds() {
        for number in ["0", "-1", "+1", "01", "1.0", "1e3", "", "x", "9007199254740992", "18446744073709551617"] {
            let error = parse(&format!("LOCK.ACQUIRE k ann TTL {number}")).unwrap_err();
            assert_eq!(error, "ERR TTL must be an integer from 1 to 9007199254740991, in milliseconds", "{number}");
            assert!(parse(&format!("LOCK.EXTEND k ann {number}")).unwrap_err().starts_with("ERR TTL"), "{number}");
            assert!(
                parse(&format!("LOCK.RELEASE k ann FENCE {number}")).unwrap_err().starts_with("ERR FENCE"),
                "{number}"
            );
            if number != "0" {
                let error = parse(&format!("LOCK.ACQUIRE k ann WAIT {number}")).unwrap_err();
                assert_eq!(
                    error, "ERR WAIT must be an integer from 0 to 9007199254740991, in milliseconds",
                    "{number}"
                );
            }
        }
        assert!(parse("LOCK.PRIORITY k ann urgent").unwrap_err().starts_with("ERR PRIORITY"));
    }

    #[test]
    fn keys_and_owners_are_binary_safe_except_for_the_separator() {
        let command = LockCommand::parse(&[b"LOCK.POSITION", b"\x00{\xff", b"\r\n"]).unwrap();
        assert_eq!(&*command.keys()[0], b"\x00{\xff");
        assert_eq!(LockCommand::parse(&[b"LOCK.RELEASE", b"", b"a\x1fb"]), Err(ArgsError::SeparatorInOwner));
        for owner in [&b"\0lockgate:hash"[..], b"\0lockgate:hashx 1:a", b"\0lockgate:zset"] {
            assert_eq!(LockCommand::parse(&[b"LOCK.ACQUIRE", b"k", owner]), Err(ArgsError::ReservedOwner));
            assert_eq!(LockCommand::parse(&[b"LOCK.TRANSFER", b"k", b"ann", owner]), Err(ArgsError::ReservedOwner));
        }
    }

    #[test]
    fn arity_and_unknown_command_errors_match_redis() {
        for (line, name) in [
            ("LOCK.Acquire k", "lock.acquire"),
            ("LOCK.INFO", "lock.info"),
            ("LOCK.INFO a b", "lock.info"),
            ("LOCK.CANCEL a b c", "lock.cancel"),
            ("LOCK.REFRESH a b", "lock.refresh"),
        ] {
            assert_eq!(parse(line), Err(format!("ERR wrong number of arguments for '{name}' command")));
        }
        assert_eq!(
            parse("LOCK.nope a b"),
            Err("ERR unknown command 'LOCK.nope', with args beginning with: 'a' 'b' ".into())
        );
        let long = parse(&format!("LOCK.nope {} b", "x".repeat(500))).unwrap_err();
        assert_eq!(long.len(), "ERR unknown command 'LOCK.nope', with args beginning with: '' ".len() + 128);
    }

    #[test]
    fn the_other_commands_parse_their_args() {
        let command = |line: &str| parse(line).unwrap_or_else(|error| panic!("{line}: {error}"));
        let LockCommand::Transfer(transfer) = command("lock.transfer k ann bob fence 7 ttl 5") else {
            panic!("a transfer")
        };
        assert_eq!((transfer.fence, transfer.ttl_ms), (Some(Fence(7)), Some(5)));
        let LockCommand::List(list) = command("LOCK.LIST 18446744073709551615 owner o match m* count 9") else {
            panic!("a list")
        };
        assert_eq!((list.cursor, list.count, list.owner.as_deref()), (u64::MAX, Some(9), Some(&b"o"[..])));
        let LockCommand::AcquireAll(all) = command("LOCK.ACQUIREALL 2 a b ann wait 5 priority 2") else {
            panic!("all")
        };
        assert_eq!((all.keys.len(), all.wait_ms, all.priority), (2, 5, Some(PriorityLevel::High)));
        assert!(command("LOCK.ACQUIREALL 1 a ann WAIT 5").may_wait());
        assert!(!command("LOCK.ACQUIREALL 1 a ann").may_wait());
        assert_eq!(command("LOCK.RELEASEALL 2 a b ann").keys().len(), 2);
        assert_eq!(command("LOCK.QUEUE k count 3"), LockCommand::Queue { key: b"k"[..].into(), count: Some(3) });
        assert_eq!(command("LOCK.SLOWLOG GET"), LockCommand::SlowLog(SlowLogArgs::Get(Some(10))));
        assert_eq!(command("lock.slowlog get -1"), LockCommand::SlowLog(SlowLogArgs::Get(None)));
        assert!(command("LOCK.STATS").keys().is_empty());
        for invalid in [
            "LOCK.TRANSFER k a b WAIT 5",
            "LOCK.QUEUE k COUNT",
            "LOCK.LIST 0 MATCH",
            "LOCK.ACQUIREALL 1 a ann META x",
            "LOCK.RELEASEALL 1 a ann b",
        ] {
            assert!(parse(invalid).is_err_and(|line| line.starts_with("ERR syntax error at")), "{invalid}");
        }
    }

    #[test]
    fn an_empty_owner_is_refused_by_every_command_that_takes_one() {
        for line in [
            "LOCK.ACQUIRE k ",
            "LOCK.PRIORITY k  high",
            "LOCK.RELEASE k ",
            "LOCK.EXTEND k  5",
            "LOCK.REFRESH k  5",
            "LOCK.TRANSFER k  bob",
            "LOCK.TRANSFER k ann ",
            "LOCK.CANCEL k ",
            "LOCK.PROMOTE k  high",
            "LOCK.POSITION k ",
            "LOCK.ACQUIREALL 1 k ",
            "LOCK.RELEASEALL 1 k ",
        ] {
            assert!(parse(line).is_err_and(|error| error.starts_with("ERR the owner is empty")), "{line}");
        }
        // The filter may be empty, because a `SET NX` lock can have an empty value.
        assert!(parse("LOCK.LIST 0 OWNER ").is_ok());
    }

    #[test]
    fn long_names_are_refused_with_the_setting_to_raise() {
        let limits = LockArgLimits { owner_max_bytes: 3, meta_max_bytes: 4 };
        let length_error = |line: &str| parse(line).unwrap().arg_too_long_error(&limits);
        for line in ["LOCK.ACQUIRE k ann META four", "LOCK.TRANSFER k ann bob", "LOCK.INFO longkey", "LOCK.STATS"] {
            assert_eq!(length_error(line), None, "{line}");
        }
        assert_eq!(
            length_error("LOCK.ACQUIRE k ann META fives"),
            Some("ERR META has 5 bytes, and at most 4 are allowed; shorten it, or raise limits.meta".into())
        );
        for line in [
            "LOCK.ACQUIRE k anna",
            "LOCK.PRIORITY k anna high",
            "LOCK.RELEASE k anna",
            "LOCK.EXTEND k anna 5",
            "LOCK.TRANSFER k anna bob",
            "LOCK.TRANSFER k ann bobs",
            "LOCK.CANCEL k anna",
            "LOCK.PROMOTE k anna high",
            "LOCK.POSITION k anna",
            "LOCK.ACQUIREALL 1 k anna",
            "LOCK.RELEASEALL 1 k anna",
        ] {
            assert!(length_error(line).is_some_and(|error| error.contains("limits.owner")), "{line}");
        }
    }

    #[test]
    fn guard_config_and_help_are_not_engine_commands() {
        let request = |line: &str| LockRequest::parse(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
        let Ok(LockRequest::Guard(guard)) = request("LOCK.GUARD k 7 SET a b") else { panic!("a guard") };
        assert_eq!((guard.fence, guard.guarded_command.len()), (Fence(7), 3));
        assert_eq!(request("lock.help"), Ok(LockRequest::Help));
        assert_eq!(
            request("LOCK.CONFIG SET Max_Wait 5s"),
            Ok(LockRequest::Config(LockConfigArgs::Set(vec![("max_wait".into(), "5s".into())])))
        );
        assert!(matches!(request("LOCK.INFO k"), Ok(LockRequest::Engine(_))));
        for line in ["LOCK.GUARD k 7", "LOCK.CONFIG", "LOCK.HELP x"] {
            assert!(request(line).is_err_and(|error| matches!(error, ArgsError::WrongArity(_))), "{line}");
        }
    }
}
