"""Does to a Lockgate what a hostile client might, and tells what it costs the process in memory and another client in time.

    bench/run hostile [--lockgate target/release/lockgate]

All on the loopback, with a Redis of its own; about a minute on a calm machine. The other client takes and frees a lock again and again.
"""

import argparse
import os
import resource
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

CROWD = 10_000
MB = 1 << 20


def command(*words: str | bytes) -> bytes:
    parts = [word.encode() if isinstance(word, str) else word for word in words]
    return b"*%d\r\n" % len(parts) + b"".join(b"$%d\r\n%s\r\n" % (len(part), part) for part in parts)


def connect(port: int) -> socket.socket:
    return socket.create_connection(("127.0.0.1", port), timeout=60)


def push(client: socket.socket, data: bytes, times: int) -> None:
    """Sends, and swallows what comes back; a connection that was closed ends it."""
    client.setblocking(False)
    for _ in range(times):
        rest = memoryview(data)
        while rest:
            try:
                rest = rest[client.send(rest) :]
            except BlockingIOError:
                time.sleep(0.0005)
            except OSError:
                return
            with suppress(BlockingIOError):
                client.recv(MB)


def half_open(port: int) -> None:
    crowd = [connect(port) for _ in range(CROWD - 100)]
    time.sleep(1)
    del crowd


def slowloris(port: int) -> None:
    crowd = [connect(port) for _ in range(2000)]
    for byte in b"*3\r\n$3\r\nSET\r\n$1":
        for client in crowd:
            client.send(bytes([byte]))


def never_reads(port: int) -> None:
    with connect(port) as client:
        client.sendall(command("SET", "big", b"x" * 200_000))
        client.recv(100)
        client.setblocking(False)
        with suppress(OSError):
            for _ in range(4000):
                client.send(command("GET", "big"))
        time.sleep(2)


def nested(port: int) -> None:
    for _ in range(20):
        with connect(port) as client:
            push(client, b"*1\r\n" * 250_000, 1)


def huge_transaction(port: int) -> None:
    with connect(port) as client:
        push(client, command("MULTI"), 1)
        push(client, command("SET", "k", "v") * 1000, 1000)
        push(client, command("DISCARD"), 1)


def junk(port: int) -> None:
    """1 GB: lines that are no commands, as a connection that goes on takes them."""
    with connect(port) as client:
        push(client, b"%s junk junk\r\n" % (b"x" * 1000) * 1000, 1000)


def wrong_passwords(port: int) -> None:
    with connect(port) as client:
        push(client, b"".join(command("AUTH", "ann", f"guess{number}") for number in range(10_000)), 1)
        client.setblocking(True)
        client.sendall(command("PING"))
        seen = b""
        while b"+PONG" not in seen[-100:]:
            seen = seen[-100:] + client.recv(MB)


def broken_handshakes(port: int) -> None:
    for number in range(5000):
        with connect(port) as client:
            client.send((b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" + bytes(600))[: number % 500 + 1])


ATTACKS: list[tuple[str, Callable[[int], None], bool]] = [
    ("nothing at all", lambda _: time.sleep(3), False),
    (f"{CROWD - 100:,} connections that say nothing", half_open, False),
    ("2,000 commands that come a byte at a time", slowloris, False),
    ("800 MB asked for and never read", never_reads, False),
    ("a million arrays within arrays, 20 times a quarter", nested, False),
    ("a transaction of a million commands", huge_transaction, False),
    ("1 GB of junk", junk, False),
    ("10,000 wrong passwords", wrong_passwords, False),
    ("5,000 TLS handshakes that stop half-way", broken_handshakes, True),
]

NEIGHBOUR = """
import signal, socket, sys, time
client = socket.create_connection(("127.0.0.1", int(sys.argv[1]))); client.settimeout(60)
ends, took = [], []
signal.signal(signal.SIGTERM, lambda *_: ends.append(1))
print("ready", flush=True)
while not ends or not took:
    begun = time.perf_counter()
    client.sendall(b"LOCK.ACQUIRE orders:1 me\\r\\n"); client.recv(100)
    client.sendall(b"LOCK.RELEASE orders:1 me\\r\\n"); client.recv(100)
    took.append(time.perf_counter() - begun); time.sleep(0.001)
took.sort()
print(*(round(1000 * took[int(share * (len(took) - 1))], 2) for share in (0.5, 0.99, 1)))
"""


def resident(pid: int) -> int:
    fields = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
    return int(fields["VmRSS"].split()[0]) // 1024


def free_port() -> int:
    with socket.socket() as any_one:
        any_one.bind(("127.0.0.1", 0))
        return any_one.getsockname()[1]


@contextmanager
def running(words: list[str], port: int) -> Iterator[subprocess.Popen]:
    process = subprocess.Popen(words, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    try:
        until = time.monotonic() + 30
        while True:
            with suppress(OSError), connect(port):
                break
            if time.monotonic() > until or process.poll() is not None:
                sys.exit(f"{words[0]} did not start")
            time.sleep(0.05)
        yield process
    finally:
        process.terminate()
        process.wait()


def main() -> None:
    parser = argparse.ArgumentParser(prog="bench/run hostile", description=__doc__.split("\n")[0])
    parser.add_argument("--lockgate", default="target/release/lockgate")
    lockgate = parser.parse_args().lockgate
    most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    root = Path(__file__).resolve().parents[2]
    redis, port, tls = free_port(), free_port(), free_port()
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run([root / "configs/make-certs.sh", folder], check=True, capture_output=True)
        config = Path(folder, "lockgate.toml")
        config.write_text(
            f'listen = "127.0.0.1:{port}"\nadmin = "off"\nupstream = "redis://127.0.0.1:{redis}"\nlisten_tls = "127.0.0.1:{tls}"\n'
            f'[tls]\ncert = "{folder}/server.crt"\nkey = "{folder}/server.key"\n'
        )
        with (
            running(["redis-server", "--port", str(redis), "--save", "", "--dir", folder], redis),
            running([os.fspath(lockgate), "--config", os.fspath(config)], port) as gate,
        ):
            tell(gate, port, tls)


def tell(gate: subprocess.Popen, port: int, tls: int) -> None:
    print("| what | the other client, median | 99 % | longest | memory, most | after it |\n|---|---|---|---|---|---|")
    for name, attack, is_tls in ATTACKS:
        neighbour = subprocess.Popen([sys.executable, "-c", NEIGHBOUR, str(port)], stdout=subprocess.PIPE, text=True)
        neighbour.stdout.readline()
        begun = time.monotonic()
        Path(f"/proc/{gate.pid}/clear_refs").write_text("5")
        attack(tls if is_tls else port)
        time.sleep(max(0, begun + 2 - time.monotonic()))
        peak = int(Path(f"/proc/{gate.pid}/status").read_text().split("VmHWM:")[1].split()[0]) // 1024
        neighbour.terminate()
        median, high, longest = neighbour.communicate()[0].split()
        time.sleep(1)
        print(f"| {name} | {median} ms | {high} ms | {longest} ms | {peak} MB | {resident(gate.pid)} MB |", flush=True)
