"""Owner names, and when nested locks share one."""

import os
import socket

_RANDOM_BYTES = 10


class Owner:
    """An owner name and its holds, outermost first.

    The server takes an owner for one actor, and its calls on one key for repeats. A nested lock therefore shares the name only if it extends the
    chain with a new key. Tasks that run side by side get names of their own, so they exclude each other and cause no false deadlock.
    """

    def __init__(self, program_name: str) -> None:
        # Nothing of it is kept for the next owner, because a fork or a memory snapshot would copy that.
        self.name = f"{socket.gethostname()}:{os.getpid()}:{os.urandom(_RANDOM_BYTES).hex()}".encode()
        if program_name:
            self.name = b"%b:%b" % (program_name.encode(), self.name)
        self.keys: list[bytes] = []
        # The keys for which a command with this name got no reply, and could still affect a later call.
        self.retired_keys: set[bytes] = set()

    def can_take(self, key: bytes) -> bool:
        return key not in self.keys and key not in self.retired_keys

    def can_nest(self, outer_key: bytes, key: bytes) -> bool:
        return self.keys[-1:] == [outer_key] and self.can_take(key)
