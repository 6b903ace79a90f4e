"""Two nodes that are in use for locks, because a node that has seen none may skip work that a real one does."""

import uuid
from dataclasses import dataclass

from instruction_budgets.paths import LEASE, RELEASE_SCRIPT
from lock_figures.wire import Client
from side_by_side import servers


@dataclass(frozen=True)
class Rules:
    label: str
    options: tuple[str, ...]
    # The key of a library's lock under these rules, with a placeholder for its ID.
    lock_key: bytes


DEFAULT = Rules("default rules", (), b"lock:order:%d")
FAIR = Rules("`--fair '*'`", ("--fair", "*"), b"order:%d")


@dataclass(frozen=True)
class Node:
    target: servers.Target
    admin_port: int


def new_token() -> bytes:
    return uuid.uuid4().hex.encode()


def expect(reply: bytes, prefixes: bytes | tuple[bytes, ...]) -> None:
    if not reply.startswith(prefixes):
        raise OSError(f"an unexpected reply: {reply!r}")


def acquire_by_set_nx(client: Client, key: bytes, token: bytes) -> None:
    expect(client.call(b"SET", key, token, b"NX", b"PX", LEASE), b"+OK")


def acquire_natively(client: Client, key: bytes, owner: bytes) -> None:
    expect(client.call(b"LOCK.ACQUIRE", key, owner, b"TTL", LEASE), b":")


def start(field: servers.Field, redis: servers.Target, rules: Rules, count: int = 2) -> list[Node]:
    nodes = [_start_node(field, redis, rules) for _ in range(count)]
    warm_up(field, [node.target for node in nodes], rules)
    return nodes


def warm_up(field: servers.Field, nodes: list[servers.Target], rules: Rules) -> None:
    """Afterwards each node has granted and released a library's lock and a native one, and knows another if there is one."""
    for node in nodes:
        client = Client(node)
        token = new_token()
        acquire_by_set_nx(client, rules.lock_key % 0, token)
        expect(client.call(b"EVAL", RELEASE_SCRIPT, b"1", rules.lock_key % 0, token), b":1")
        acquire_natively(client, b"deploy:0", token)
        expect(client.call(b"LOCK.RELEASE", b"deploy:0", token), b":1")
        client.close()
    servers.wait_until("the nodes know each other", lambda: len(nodes) == 1 or all("discovered another node" in field.log_of(node) for node in nodes))


def _start_node(field: servers.Field, redis: servers.Target, rules: Rules) -> Node:
    admin_port = servers.free_port()
    return Node(field.start_lockgate(f"redis://127.0.0.1:{redis.port}", options=(*rules.options, "--admin", f"127.0.0.1:{admin_port}")), admin_port)
