"""Clients that each send their next request as soon as their last is answered, without waiting for each other."""

import selectors
from collections.abc import Iterator

from .wire import Client

# A request, and how its one-line reply must begin.
Exchange = tuple[bytes, bytes]


def run(loops: dict[Client, Iterator[Exchange]]) -> None:
    """Returns when every client has made all its exchanges."""
    expected: dict[Client, bytes] = {}
    with selectors.DefaultSelector() as selector:

        def send_next(client: Client) -> None:
            if exchange := next(loops[client], None):
                request, expected[client] = exchange
                client.socket.sendall(request)
            else:
                selector.unregister(client.socket)

        for client in loops:
            selector.register(client.socket, selectors.EVENT_READ, client)
            send_next(client)
        while selector.get_map():
            ready = selector.select(timeout=30)
            if not ready:
                raise OSError("no reply for 30 s")
            for key, _ in ready:
                if not (reply := key.data.line()).startswith(expected[key.data]):
                    raise OSError(f"an unexpected reply: {reply!r}")
                send_next(key.data)
