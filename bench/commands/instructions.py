"""Counts the instructions that a proxy executes per request, under valgrind's callgrind, on a small fixed load.

CPU times vary from run to run; this count hardly does, so it shows what a change costs or saves even on a busy machine. It
leaves out what the kernel does, which is most of the time at `-P 1`: judge speed by bench/run proxies, and single changes by this.
"""

import argparse
import hashlib
import json
import re
import shutil
import socket
import subprocess
import sys
import threading
import uuid
from pathlib import Path
from typing import NamedTuple

from side_by_side import machine, servers
from side_by_side.servers import request
from side_by_side.tell import tell

ROOT = Path(__file__).resolve().parents[2]


class Load(NamedTuple):
    """What is asked, on how many connections, with how many requests under way on each."""

    what: str
    connections: int
    depth: int
    # How often all of them ask: a short run and a long one, whose difference has neither start nor end in it.
    short: int
    long: int
    # Somebody listens to events meanwhile, and reads them.
    is_heard: bool = False
    # Lockgate runs with `--fair '*'`.
    is_fair: bool = False

    def __str__(self) -> str:
        return f"{self.what} {self.connections} × -P {self.depth}" + (", heard" if self.is_heard else "") + (", fair" if self.is_fair else "")


LOADS = [Load("get", 1, 1, 200, 1_200), Load("get", 50, 1, 10, 60), Load("get", 50, 16, 4, 24), Load("get", 50, 64, 2, 12)]
# What a lock costs beside a write that passes. All keys are free, and each is taken once; `pair` lets go of it in the next turn.
LOCK_LOADS = [Load(what, 50, depth, short, long) for depth, short, long in ((1, 10, 60), (16, 4, 24)) for what in ("set", "setnx", "acquire", "pair")]
# A script that is not a lock, but has what a lock script has: one key, and a UUID that it stores. It is a sliding-window rate limiter.
SCRIPT = b"redis.call('ZADD', KEYS[1], ARGV[2], ARGV[1]) redis.call('PEXPIRE', KEYS[1], 600000) return redis.call('ZCARD', KEYS[1])"
SCRIPT_LOADS = [Load("script", 50, depth, short, long, is_fair=is_fair) for depth, short, long in ((1, 10, 60), (16, 4, 24)) for is_fair in (False, True)]


def main() -> int:
    parser = argparse.ArgumentParser(prog="bench/run instructions", description=__doc__.split("\n")[0])
    parser.add_argument("binaries", nargs="*", type=Path, help="Lockgate binaries to compare (default target/release/lockgate)")
    parser.add_argument("--twemproxy", action="store_true", help="count twemproxy too")
    parser.add_argument("--locks", action="store_true", help="count locks, beside SET, instead of GET")
    parser.add_argument("--scripts", action="store_true", help="count a script that is not a lock, with and without --fair '*', instead of GET")
    parser.add_argument("--heard", action="store_true", help="count each load once more while somebody listens to events")
    parser.add_argument("--only", metavar="WORDS", default="", help="only loads that are called so: 'acquire 50 × -P 16', or 'acquire'")
    parser.add_argument("--functions", type=int, default=0, metavar="N", help="list the N functions that execute most, per load")
    options = parser.parse_args()
    if not shutil.which("valgrind"):
        print("valgrind is missing: apt-get install valgrind", file=sys.stderr)
        return 1
    binaries = [binary.resolve() for binary in options.binaries or [ROOT / "target" / "release" / "lockgate"]]
    machine.raise_open_files()
    servers.STARTED_WITHIN_S = 60.0
    columns = [(servers.LOCKGATE, binary, str(binary)) for binary in binaries]
    if options.twemproxy:
        columns.append((servers.TWEMPROXY, binaries[0], "twemproxy"))
    loads = [load for load in (LOCK_LOADS * options.locks + SCRIPT_LOADS * options.scripts or LOADS) if options.only in str(load)]
    if options.heard:
        loads = [load._replace(is_heard=is_heard) for load in loads for is_heard in (False, True)]
    rows = []
    try:
        for kind, binary, title in columns:
            for load in loads:
                counted = instructions_per_request(kind, binary, load, options.functions)
                rows.append({"binary": title, **load._asdict(), "instructions_per_request": counted})
                tell(f"{title}  {load}: {counted:,.0f} instructions a request")
    except KeyboardInterrupt:
        return 130
    except servers.StartFailed as failed:
        print(failed, file=sys.stderr)
        return 1
    folder = ROOT / "target" / "bench"
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "instructions.json").write_text(json.dumps(rows, indent=1))
    found = {load: [row["instructions_per_request"] for row in rows if Load(*(row[field] for field in Load._fields)) == load] for load in loads}
    for load, counts in found.items():
        print(f"{str(load):32}" + "".join(f"{count:12,.0f}" for count in counts))
        if load.is_fair and (plain := found.get(load._replace(is_fair=False))):
            print(f"{'  ÷ without --fair':32}" + "".join(f"{count / without:12.2f}" for count, without in zip(counts, plain)))
    return 0


def instructions_per_request(kind: servers.Kind, binary: Path, load: Load, functions: int) -> float:
    """The difference of a long and a short run, per request."""
    fewer = _count(kind, binary, load, load.short, 0)
    more = _count(kind, binary, load, load.long, functions)
    return (more - fewer) / ((load.long - load.short) * load.connections * load.depth)


def _count(kind: servers.Kind, binary: Path, load: Load, times: int, functions: int) -> int:
    with servers.Field(binary) as field:
        output = field.folder / "callgrind.out"
        target = field.start(kind, under=("valgrind", "--tool=callgrind", f"--callgrind-out-file={output}"), options=("--fair", "*") * load.is_fair)
        if load.what == "script":
            _load_script(target)
        listener = _listener(target) if load.is_heard else None
        _ask(target, load, times)
        if listener:
            listener.close()
        field.stop(target)
        if functions:
            _list_functions(output, functions)
        return int(re.search(r"^(?:totals|summary): (\d+)", output.read_text(errors="replace"), re.MULTILINE).group(1))


def _load_script(target: servers.Target) -> None:
    with target.connect() as client:
        client.sendall(request(b"SCRIPT", b"LOAD", SCRIPT))
        client.recv(1 << 16)


def _listener(target: servers.Target) -> socket.socket:
    """Subscribed to all events; what comes is read and forgotten."""
    listener = target.connect()
    listener.sendall(request(b"SUBSCRIBE", b"lockgate:events"))
    listener.recv(1 << 16)

    def read() -> None:
        try:
            while listener.recv(1 << 16):
                pass
        except OSError:
            pass

    threading.Thread(target=read, daemon=True).start()
    return listener


def _ask(target: servers.Target, load: Load, times: int) -> None:
    """All connections ask, then all are read; nothing about it depends on how fast the other side is."""
    clients = [target.connect() for _ in range(load.connections)]
    for turn in range(times):
        for number, client in enumerate(clients):
            client.sendall(b"".join(_request(load, turn, number * load.depth + at) for at in range(load.depth)))
        for client in clients:
            lines = 0
            while lines < load.depth:
                piece = client.recv(1 << 16)
                if not piece or b"-" in piece.replace(b"$-1", b""):
                    raise ConnectionError(f"{target.kind.label} answered {piece!r}")
                lines += piece.count(b"\n")
    for client in clients:
        client.close()


def _request(load: Load, turn: int, number: int) -> bytes:
    """Every reply to these has one line."""
    if load.what == "get":
        return request(b"GET", b"key:000000000001")
    if load.what == "set":
        return request(b"SET", b"key:%012d" % number, b"d0f8c3a1b2e4", b"PX", b"600000")
    if load.what == "script":
        digest, request_id = hashlib.sha1(SCRIPT).hexdigest().encode(), str(uuid.uuid4()).encode()
        return request(b"EVALSHA", digest, b"1", b"rate:%06d" % number, request_id, b"%d" % turn)
    key, owner = b"lock:%06d:%06d" % (turn - turn % 2 if load.what == "pair" else turn, number), b"d0f8c3a1b2e4"
    if load.what == "setnx":
        return request(b"SET", key, owner, b"NX", b"PX", b"600000")
    if load.what == "pair" and turn % 2:
        return request(b"LOCK.RELEASE", key, owner)
    return request(b"LOCK.ACQUIRE", key, owner, b"TTL", b"600000")


def _list_functions(output: Path, functions: int) -> None:
    listed = subprocess.run(["callgrind_annotate", "--threshold=100", "--auto=no", str(output)], capture_output=True, text=True).stdout
    lines = [line for line in listed.splitlines() if re.match(r"\s*[\d,]+ \(", line) and "PROGRAM TOTALS" not in line]
    print("\n".join(line[:160] for line in lines[:functions]), file=sys.stderr)
