"""The options of a lock."""

import math
from typing import Literal, TypedDict

Argument = str | bytes | int | float

_DEFAULT_WAIT_S = 30
_DEFAULT_TTL_S = 30


class LockOptions(TypedDict, total=False):
    wait: float
    """The longest wait in seconds: 30 by default, 0 for a single try, or `math.inf`."""
    ttl: float
    """The lease in seconds, 30 by default. It is renewed while the block runs, and bounds how long a crashed holder keeps the lock."""
    priority: Literal["low", "normal", "high", "critical", 0, 1, 2, 3] | None
    shared: bool
    """Holds the lock beside other shared holders."""
    limit: int | None
    """Makes it a counted lock with this many permits."""
    permits: int | None
    """How many of the `limit` permits to take, 1 by default."""
    meta: str | bytes | None
    """Text that `LOCK.INFO` and `LOCK.QUEUE` show."""


class Request:
    """What a task asks for, in the server's terms."""

    def __init__(self, key: bytes, options: LockOptions) -> None:
        if unknown := options.keys() - LockOptions.__optional_keys__:
            raise TypeError(f"hold() has no option {min(unknown)!r}; it has {', '.join(LockOptions.__annotations__)}")
        self.key = key
        self.name = key.decode(errors="backslashreplace")
        self.wait_s = options.get("wait", _DEFAULT_WAIT_S)
        self.ttl_s = options.get("ttl", _DEFAULT_TTL_S)
        if not isinstance(self.wait_s, int | float) or not self.wait_s >= 0:
            raise ValueError("wait must be at least 0 seconds; math.inf waits without a limit")
        if not isinstance(self.ttl_s, int | float) or not 0 < self.ttl_s < math.inf:
            raise ValueError("ttl must be a positive number of seconds")
        self.ttl_ms = math.ceil(self.ttl_s * 1000)
        self.is_exclusive = not options.get("shared") and options.get("limit") is None
        # These are the options of LOCK.ACQUIRE, except for the wait. The server checks their values.
        self.options: list[Argument] = ["TTL", self.ttl_ms, "KEEPALIVE"]
        for name in ("priority", "limit", "permits", "meta"):
            if (value := options.get(name)) is not None:
                self.options += [name.upper(), value if isinstance(value, bytes) else str(value)]
        if options.get("shared"):
            self.options.append("SHARED")
