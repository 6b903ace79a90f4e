"""A relay that records how a library's calls on one lock are answered."""

import asyncio
import contextlib
import re
import time
from dataclasses import dataclass

HOST = "127.0.0.1"


@dataclass
class Call:
    sent_at: float
    reply: bytes | None = None
    duration_s: float = 0.0


class Tap:
    """Pairs each request that contains `name` with the next reply. That is exact for a client with one call in progress per connection."""

    def __init__(self, name, server_port):
        self.name, self.server_port = name.encode(), server_port
        self.calls = []
        self._is_recording = True
        self._drops_requests = False

    async def listen(self):
        """Returns the port for the client."""
        self.listener = await asyncio.start_server(self._relay, HOST, 0)
        return self.listener.sockets[0].getsockname()[1]

    def stop_recording(self):
        self._is_recording = False

    def drop_requests(self):
        """From now on the server sees a client that is connected but paused."""
        self._drops_requests = True

    def replies(self):
        """The replies so far, without what differs from run to run: remaining leases, tokens, and scripts that had to be loaded."""
        replies = [call.reply for call in self.calls if call.reply and not call.reply.startswith(b"-NOSCRIPT")]
        replies = [re.sub(rb":\d{4,}\r\n", b":LEASE\r\n", reply) for reply in replies]
        return [re.sub(rb"^(\$\d{2,}\r\n).*", rb"\1TOKEN", reply, flags=re.DOTALL) for reply in replies]

    def longest_call_s(self):
        return max(call.duration_s for call in self.calls)

    async def _relay(self, from_client, to_client):
        pending = []

        def on_request(data):
            if self._drops_requests:
                return b""
            if self._is_recording and self.name in data:
                pending.append(Call(time.monotonic()))
                self.calls.append(pending[-1])
            return data

        def on_reply(data):
            while pending:
                call = pending.pop()
                call.reply, call.duration_s = data, time.monotonic() - call.sent_at
            return data

        # The harness ends by cancelling its relays, which asyncio would log as an error.
        with contextlib.suppress(asyncio.CancelledError):
            from_server, to_server = await asyncio.open_connection(HOST, self.server_port)
            await asyncio.gather(_copy(from_client, to_server, on_request), _copy(from_server, to_client, on_reply))


async def _copy(reader, writer, process):
    with contextlib.closing(writer), contextlib.suppress(ConnectionError):
        while data := await reader.read(65536):
            writer.write(process(data))
