"""A relay that makes a server on the loopback seem far away."""

import queue
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

READ_BYTES = 1 << 16


def _copy(source: socket.socket, target: socket.socket, delay_s: float) -> None:
    """Passes on each chunk that long after it has arrived, while it goes on reading."""
    chunks: queue.SimpleQueue[tuple[float, bytes]] = queue.SimpleQueue()

    def read() -> None:
        with suppress(OSError):
            while chunk := source.recv(READ_BYTES):
                chunks.put((time.monotonic() + delay_s, chunk))
        chunks.put((0.0, b""))

    def write() -> None:
        with suppress(OSError):
            for due_at, chunk in iter(chunks.get, (0.0, b"")):
                if (left_s := due_at - time.monotonic()) > 0:
                    time.sleep(left_s)
                target.sendall(chunk)
            target.shutdown(socket.SHUT_WR)

    for work in (read, write):
        threading.Thread(target=work, daemon=True).start()


def _accept(listener: socket.socket, port: int, round_trip_s: float) -> None:
    with suppress(OSError):
        while True:
            client, server = listener.accept()[0], socket.create_connection(("127.0.0.1", port))
            for end in (client, server):
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            _copy(client, server, 0)
            _copy(server, client, round_trip_s)


@contextmanager
def distant(port: int, round_trip_s: float) -> Iterator[int]:
    """Yields a port that leads to `port`, and delays all replies."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=_accept, args=(listener, port, round_trip_s), daemon=True).start()
        yield listener.getsockname()[1]
