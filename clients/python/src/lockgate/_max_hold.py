"""When a hold with a maximum hold time ends. The node is told with each request and renewal, so that it ends even if this process hangs."""

import math

# After the loss is reported, the work gets this part of its `ttl` to stop, as after any other loss.
_GRACE_PART = 0.1


class MaxHold:
    def __init__(self, max_hold_s: float, ttl_s: float) -> None:
        self._grace_s = ttl_s * _GRACE_PART
        self.length_s = max_hold_s + self._grace_s
        self.is_limited = max_hold_s < math.inf
        # When the lock is released. It never moves to a later time.
        self.ends_at = math.inf
        # The node ends the lock no earlier than this.
        self._node_ends_at = math.inf

    @property
    def lost_at(self) -> float:
        return self.ends_at - self._grace_s

    def start(self, now: float) -> None:
        self.ends_at = self._end_as_of(now)

    def time_left_s(self, now: float) -> float:
        return self._end_as_of(now) - now

    def confirm(self, lease_start: float) -> None:
        self._node_ends_at = self._end_as_of(lease_start)

    def leave_connection(self) -> None:
        """That connection may stay open, and its node then ends the lock at the time that it knows."""
        self.ends_at = min(self.ends_at, self._node_ends_at)

    def _end_as_of(self, now: float) -> float:
        """The count has not begun while the call waits for this key or a later one."""
        return min(self.ends_at, now + self.length_s)
