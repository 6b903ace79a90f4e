"""A network path that can go silent. Neither end then sees its connection close, as when a machine vanishes."""

import contextlib
import socket
import threading
from collections.abc import Iterator

from .ports import HOST

_READ_BYTES = 65_536


class Relay:
    """Forwards the connections to its `port` to `target_port`."""

    def __init__(self, cleanup: contextlib.ExitStack, target_port: int) -> None:
        self._target_port = target_port
        self._listener = cleanup.enter_context(socket.create_server((HOST, 0)))
        self.port: int = self._listener.getsockname()[1]
        # Each connection keeps the event that it was accepted under.
        self._is_up = threading.Event()
        self._is_up.set()
        threading.Thread(target=self._accept, daemon=True).start()

    @contextlib.contextmanager
    def cut(self) -> Iterator[None]:
        """Holds back all data, also that of new connections."""
        self._is_up.clear()
        try:
            yield
        finally:
            self._is_up.set()

    def strand_connections(self) -> None:
        """Silences the present connections for good, as a firewall does that has forgotten them. New ones work."""
        stranded = self._is_up
        is_up = threading.Event()
        is_up.set()
        self._is_up = is_up
        stranded.clear()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                threading.Thread(target=self._serve, args=(client, self._is_up), daemon=True).start()

    def _serve(self, client: socket.socket, is_up: threading.Event) -> None:
        with contextlib.suppress(OSError), client, socket.create_connection((HOST, self._target_port)) as target:
            replies = threading.Thread(target=_copy, args=(target, client, is_up), daemon=True)
            replies.start()
            _copy(client, target, is_up)
            replies.join()


def _copy(source: socket.socket, sink: socket.socket, is_up: threading.Event) -> None:
    with contextlib.suppress(OSError):
        sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while data := source.recv(_READ_BYTES):
            is_up.wait()
            sink.sendall(data)
    is_up.wait()
    with contextlib.suppress(OSError):
        sink.shutdown(socket.SHUT_RDWR)
