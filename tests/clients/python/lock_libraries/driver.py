"""Starts the drivers, and talks to them.

A driver is a process that runs the libraries of one language for any number of contenders. It reads one request per line, and writes one
reply for each. A contender has one request in progress at most, and the replies of different contenders come in any order.

    ID open ADAPTER PORT NAME LEASE_MS    ID opened                  connects; NAME is what the library is asked to lock
    ID try                                ID granted, ID refused     the library's try-lock
    ID acquire                            ID granted                 its blocking acquire, without a time limit
    ID release                            ID released

Any reply can instead be `ID error TEXT`. A driver exits at the end of its input.
"""

import asyncio
import itertools
import os
import sys
from asyncio.subprocess import PIPE, Process
from pathlib import Path
from typing import Self

CLIENTS = Path(__file__).resolve().parents[2]
TARGET = CLIENTS.parents[1] / os.environ.get("CARGO_TARGET_DIR", "target")
RUST_DRIVER = TARGET / "suite/examples/rslock_driver"


class DriverError(Exception):
    """A library has raised an error, or its driver has exited."""


class Contender:
    """One user of one lock."""

    def __init__(self, name: str, process: Process) -> None:
        self.name = name
        self.process = process
        self.replies: asyncio.Queue[str] = asyncio.Queue()

    async def call(self, request: str, *expected: str) -> str:
        assert self.process.stdin
        self.process.stdin.write(f"{self.name} {request}\n".encode())
        reply = await self.replies.get()
        if reply not in expected:
            raise DriverError(f"{request}: {reply}")
        return reply

    async def try_lock(self) -> bool:
        return await self.call("try", "granted", "refused") == "granted"

    async def acquire(self) -> None:
        await self.call("acquire", "granted")

    async def release(self) -> None:
        await self.call("release", "released")


class Drivers:
    """The running drivers. Each starts when it is first needed, and all are killed when the context ends."""

    def __init__(self, rust_driver: Path = RUST_DRIVER) -> None:
        python = [str(TARGET / "test-venv/bin/python"), str(CLIENTS / "python/lock_driver.py")]
        self._commands = {
            "python": python,
            "imitation": python,
            "node": ["node", str(CLIENTS / "node/lock-driver.mjs")],
            "php": ["php", str(CLIENTS / "php/lock-driver.php")],
            "rust": [str(rust_driver)],
        }
        self._numbers = itertools.count()
        self._contenders: dict[str, Contender] = {}
        self._readers: dict[Process, asyncio.Task[None]] = {}
        self._shared: dict[str, asyncio.Task[Process]] = {}

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        for process in self._readers:
            if process.returncode is None:
                process.kill()
        await asyncio.gather(*self._readers.values())

    async def open(self, driver: str, adapter: str, port: int, name: str, lease_ms: int) -> Contender:
        contender = Contender(str(next(self._numbers)), await self._process(driver))
        self._contenders[contender.name] = contender
        if self._readers[contender.process].done():
            raise DriverError(f"the {driver} driver has exited")
        await contender.call(f"open {adapter} {port} {name} {lease_ms}", "opened")
        return contender

    async def _process(self, driver: str) -> Process:
        # PHP has no threads, so each contender needs a process.
        if driver == "php":
            return await self._start(driver)
        if driver not in self._shared:
            self._shared[driver] = asyncio.create_task(self._start(driver))
        return await asyncio.shield(self._shared[driver])

    async def _start(self, driver: str) -> Process:
        process = await asyncio.create_subprocess_exec(*self._commands[driver], stdin=PIPE, stdout=PIPE)
        self._readers[process] = asyncio.create_task(self._read_replies(process))
        return process

    async def _read_replies(self, process: Process) -> None:
        assert process.stdout
        async for line in process.stdout:
            name, _, reply = line.decode().strip().partition(" ")
            if name in self._contenders:
                self._contenders[name].replies.put_nowait(reply)
            else:
                print(line.decode(), end="", file=sys.stderr)
        status = await process.wait()
        for contender in self._contenders.values():
            if contender.process is process:
                contender.replies.put_nowait(f"the driver has exited with status {status}")
