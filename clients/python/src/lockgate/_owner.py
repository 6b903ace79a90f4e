"""Owner names, and when nested locks share one."""

import os
import secrets
import socket


class Owner:
    """An owner name and its holds, outermost first.

    The server takes an owner for one actor, and its calls on one key for repeats. A nested lock therefore shares the name only if it extends the
    chain with a new key. Tasks that run side by side get names of their own, so they exclude each other and cause no false deadlock.
    """

    def __init__(self) -> None:
        self.name = f"{socket.gethostname()[:32]}:{os.getpid()}:{secrets.token_urlsafe(12)}".encode()
        self.keys: list[bytes] = []
        # Set when a command with this name got no reply, and could still affect a later call.
        self.is_retired = False

    def can_nest(self, outer_key: bytes, key: bytes) -> bool:
        return not self.is_retired and self.keys[-1:] == [outer_key] and key not in self.keys
