"""Reads libraries.toml, and renders it for docs/libraries.md."""

import tomllib
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

LANGUAGES = {"python": "Python", "node": "Node.js", "php": "PHP", "rust": "Rust", "imitation": "Java"}
WAITERS = {"queued": "queued", "blpop": "ordered by Redis", "unordered": "unordered"}


@dataclass(frozen=True)
class Library:
    title: str
    driver: str
    adapter: str
    locks_with: str
    waits_by: str
    # What happens to its waiters under a fair rule. docs/libraries.md explains the three kinds.
    waiters: Literal["queued", "blpop", "unordered"] = "queued"
    # The pinned package and its version. Debian chooses the versions of the PHP packages.
    package: str = ""
    version: str = ""
    # The Redis key of the lock whose name is `{}`.
    key: str = "{}"
    has_try_lock: bool = True
    # How many contenders can hold the lock at once.
    permits: int = 1
    # The adapter of the library's read lock.
    read_adapter: str = ""
    # All contenders of a node use the same connection.
    shares_connection: bool = False
    # It keeps its waiters in order on Redis too, where a paused waiter therefore blocks the others.
    has_own_queue: bool = False
    # It asks for a long lease, and sets the real one after the grant, so a held retry cannot shorten it.
    renews_after_grant: bool = False
    # The channel that it subscribes to after each refusal. On Redis too, it misses a release that comes before the subscription.
    late_channel: str = ""

    def row(self) -> str:
        title = self.title.format(version=self.version)
        tested = "imitated" if self.driver == "imitation" else "run"
        return f"| {title} | {LANGUAGES[self.driver]} | {self.locks_with} | {self.waits_by} | {WAITERS[self.waiters]} | {tested} |"


def load() -> list[Library]:
    text = Path(__file__).with_name("libraries.toml").read_text()
    return [Library(adapter=adapter, **fields) for adapter, fields in tomllib.loads(text).items()]


def markdown(libraries: list[Library]) -> str:
    head = ["| Library | Language | Locks with | Retries | Waiters | Tested |", "|---|---|---|---|---|---|"]
    return "\n".join(head + [library.row() for library in libraries])
