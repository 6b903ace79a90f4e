"""What a node keeps for data that is stored the way a lock is taken."""

from pathlib import Path

from lock_figures import wire
from side_by_side import machine, servers
from side_by_side.tell import tell

from . import nodes

KEY_COUNTS = (400_000, 800_000)
# How many keys are set at a time, which bounds the buffers that would otherwise count as their memory.
BATCH = 2_000


def measure(binary: Path) -> dict[int, int]:
    """The growth of the node's resident memory in bytes, by the number of keys that were set through it."""
    with servers.Field(binary) as field:
        assert field.redis
        node = nodes.start(field, field.redis, nodes.FAIR)[0].target
        before = machine.resident_bytes_at_rest(node.pid)
        growth = {}
        for first, end in zip((0, *KEY_COUNTS), KEY_COUNTS):
            for start in range(first, end, BATCH):
                wire.pour(node, [b"".join(map(_set_nx, range(start, start + BATCH)))], BATCH, b"+")
            growth[end] = machine.resident_bytes_at_rest(node.pid) - before
            tell(f"{end:,} data keys: the node grew by {growth[end]:,} bytes")
        return growth


def _set_nx(number: int) -> bytes:
    return servers.request(b"SET", b"seen:%09d" % number, nodes.new_token(), b"NX", b"EX", b"86400")
