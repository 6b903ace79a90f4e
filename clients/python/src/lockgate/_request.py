"""The keys and options of a call."""

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal, NamedTuple, Self, TypedDict, cast

from ._resp import Command

type Argument = str | bytes | int | float
type Key = str | bytes
type Keys = Key | Sequence[Key]

_DEFAULT_WAIT_S = 30
_DEFAULT_TTL_S = 30
_TIME_MAX_MS = 2**53 - 1


class LeadOptions(TypedDict, total=False):
    ttl: float
    """The lease in seconds, 30 by default. It is renewed while the lock is held, and bounds how long a crashed holder or a suspended leader keeps it."""
    max_hold: float
    """The longest time in seconds for which the lock is held. It then counts as lost, and ends a tenth of `ttl` later, even if this process hangs."""
    priority: Literal["low", "normal", "high", "critical", 0, 1, 2, 3] | None
    ephemeral: bool
    """Frees the lock as soon as this process dies. It is then also lost whenever its connection ends, as when its node restarts."""


class AnyOptions(LeadOptions, total=False):
    wait: float
    """The longest wait in seconds: 30 by default, 0 for a single try, or `math.inf`."""
    meta: str | bytes | None
    """Text that `LOCK.INFO` and `LOCK.QUEUE` show."""


class LockOptions(AnyOptions, total=False):
    shared: bool
    """Holds the lock beside other shared holders."""
    limit: int | None
    """Makes it a counted lock with this many permits."""
    permits: int | None
    """How many of the `limit` permits to take, 1 by default."""
    supersede: int | None
    """A version, such as a build number. The call raises `LockSupersededError` when one with a higher version has asked for the lock."""


class LockKey(NamedTuple):
    stored: bytes
    """The key on the server, with the prefix."""
    given: Key

    def __str__(self) -> str:
        return repr(self.stored.decode(errors="backslashreplace"))


class Request:
    """What a task asks for, in the server's terms."""

    def __init__(self, keys: Keys, options: LockOptions, to_stored: Callable[[Any], bytes]) -> None:
        _check_names(options, LockOptions.__optional_keys__, "a lock")
        given: Any = keys if isinstance(keys, (list, tuple, set, frozenset)) else [keys]
        self.keys = [LockKey(to_stored(key), key) for key in given]
        if not self.keys:
            raise ValueError("a lock needs at least one key")
        # Each key once.
        self.sorted_keys = self.keys if len(self.keys) == 1 else sorted({key.stored: key for key in self.keys}.values())
        self.wait_s = options.get("wait", _DEFAULT_WAIT_S)
        self.ttl_s = options.get("ttl", _DEFAULT_TTL_S)
        if not isinstance(self.wait_s, (int, float)) or not self.wait_s >= 0:
            raise ValueError("wait must be at least 0 seconds; math.inf waits without a limit")
        if not isinstance(self.ttl_s, (int, float)) or not 0 < self.ttl_s < math.inf:
            raise ValueError("ttl must be a positive number of seconds")
        self.max_hold_s = options.get("max_hold", math.inf)
        if not isinstance(self.max_hold_s, (int, float)) or not self.max_hold_s > 0:
            raise ValueError("max_hold must be a positive number of seconds")
        self.mode = (bool(options.get("shared")), options.get("limit"), options.get("permits") or 1)
        self.priority = options.get("priority")
        self.is_exclusive = not options.get("shared") and options.get("limit") is None
        self.is_ephemeral = bool(options.get("ephemeral"))
        # A leadership lasts only while this process renews it.
        self.is_leadership = False
        # The call asks for one of its keys, and not for all.
        self.is_any = False
        # These are the options of LOCK.ACQUIRE, except for the wait and the lease. The server checks their values.
        self.options: list[bytes] = []
        for name in ("priority", "limit", "permits", "meta", "supersede"):
            if (value := options.get(name)) is not None:
                self.options += [name.upper().encode(), value if isinstance(value, bytes) else str(value).encode()]
        if options.get("shared"):
            self.options.append(b"SHARED")

    @classmethod
    def for_campaign(cls, key: Key, value: str, options: LeadOptions, to_stored: Callable[[Any], bytes]) -> Self:
        _check_names(options, LeadOptions.__optional_keys__, "a leadership")
        if not isinstance(value, str):
            raise TypeError("the value of a leader is a str, such as its address")
        request = cls([key], LockOptions(wait=math.inf, meta=value) | cast("LockOptions", options), to_stored)
        request.options.append(b"STANDBY")
        request.is_leadership = True
        return request

    @classmethod
    def for_any(cls, keys: Keys, options: AnyOptions, to_stored: Callable[[Any], bytes]) -> Self:
        _check_names(options, AnyOptions.__optional_keys__, "a call for any of several locks")
        request = cls(keys, cast("LockOptions", options), to_stored)
        request.keys = list({key.stored: key for key in request.keys}.values())
        # One hold asks for all of them.
        request.sorted_keys = request.keys[:1]
        request.is_any = True
        return request

    @property
    def is_bound(self) -> bool:
        """Whether the node renews the lock for a connection.

        `KEEPALIVE` with `MAXHOLD` would not do for a leadership: a connection that the leader has left can stay open, and then ends the lock.
        """
        return self.is_ephemeral or not self.is_leadership

    def to_lease_ms(self, left_s: float) -> bytes:
        """`left_s` is what is left of the maximum hold time."""
        return _to_ms(min(self.ttl_s, left_s))

    def to_lease_options(self, left_s: float) -> Command:
        if not self.is_bound:
            return (b"TTL", self.to_lease_ms(left_s))
        limit_s = min(self.ttl_s, left_s) if self.is_leadership else left_s
        limit = (b"MAXHOLD", _to_ms(limit_s)) if limit_s < math.inf else ()
        return (b"TTL", _to_ms(self.ttl_s), b"EPHEMERAL" if self.is_ephemeral else b"KEEPALIVE", *limit)

    def to_key_list(self) -> Command:
        return (b"%d" % len(self.keys), *(key.stored for key in self.keys))

    def find_key(self, stored: bytes) -> LockKey:
        return next(key for key in self.keys if key.stored == stored)

    def covers(self, other: Request) -> bool:
        """Whether a hold of this request gives all that `other` asks for."""
        return self.is_exclusive or self.mode == other.mode


def _to_ms(time_s: float) -> bytes:
    return b"%d" % math.ceil(min(max(time_s * 1000, 1), _TIME_MAX_MS))


def _check_names(options: Mapping[str, object], names: frozenset[str], subject: str) -> None:
    if unknown := options.keys() - names:
        raise TypeError(f"{subject} has no option {min(unknown)!r}; it has {', '.join(sorted(names))}")
