"""Checks that the nodes show locks, and neither show nor read data."""

import http
import json
from urllib.parse import quote

from servers.wait import poll_until

from . import canaries
from .snapshot import take_snapshot

IDLE_S = 100_000
SAMPLES_PER_FAMILY = 2


def check_outputs(comparison, held_keys):
    subject = comparison.subject
    report = comparison.report
    samples = _sample_data(take_snapshot(subject.topology))
    for key, entry in samples.items():
        _make_idle(subject.topology, key, entry)
    for node in subject.all_nodes:
        _check_list(node, "LOCK.LIST", _read_command_page, held_keys, comparison.facts.keys, report)
        _check_list(node, "/api/locks", _read_http_page, held_keys, comparison.facts.keys, report)
        _check_summaries(node, report)
    for key in samples:
        idle_s = subject.topology.master_of(key).client.object("idletime", key)
        if idle_s < IDLE_S / 2:
            report.add("listing locks reset the idle time of data", f"{key} went from {IDLE_S} s to {idle_s} s")
    for node in subject.nodes:
        _check_lookups(node, samples, report)
    subject.settle()
    for node in subject.all_nodes:
        _search(node, node.event_streams() | {"the log": node.log()}, report)


def list_all_locks(node):
    cursor, *_ = _read_command_page(node, 0)
    while cursor != 0:
        cursor, *_ = _read_command_page(node, cursor)


def _sample_data(snapshot):
    families = {}
    for key in sorted(filter(canaries.find, snapshot)):
        families.setdefault(key.split(":")[0], []).append(key)
    return {key: snapshot[key] for keys in families.values() for key in keys[:SAMPLES_PER_FAMILY]}


def _make_idle(topology, key, entry):
    """Gives a key a long idle time without waiting for it, and keeps its value and expiry."""
    client = topology.master_of(key).client
    client.restore(key, max(entry.expires_at_ms, 0), client.dump(key), replace=True, absttl=True, idletime=IDLE_S)


def _read_command_page(node, cursor):
    cursor, locks = node.call("LOCK.LIST", cursor, "COUNT", 1000)
    return int(cursor), [lock[b"key"].decode() for lock in locks], repr(locks)


def _read_http_page(node, cursor):
    body = node.read(f"/api/locks?cursor={cursor}&count=1000")
    page = json.loads(body)
    return int(page["cursor"]), [lock["key"] for lock in page["locks"]], body


def _check_list(node, output, read_page, held_keys, lock_keys, report):
    missing = set(held_keys)

    # The probes of `Deployment` are locks too.
    def is_data(key):
        return key not in lock_keys and not key.startswith("probe:")

    def has_shown_all_locks():
        cursor = 0
        while True:
            cursor, keys, text = read_page(node, cursor)
            _search(node, {output: text}, report)
            if data := list(filter(is_data, keys)):
                report.add(f"{output} takes data for locks", f"{node.name} lists {data}")
            missing.difference_update(keys)
            if cursor == 0:
                return not missing

    # A list leaves out what a stalled peer has not reported in time.
    if not poll_until(has_shown_all_locks):
        report.add("a held lock is not listed", f"{output} of {node.name} lacks {sorted(missing)}")


def _check_summaries(node, report):
    outputs = {path: node.read(path) for path in ["/api/queue-status", "/metrics", "/api/stats"]}
    outputs["LOCK.SLOWLOG"] = repr(node.call("LOCK.SLOWLOG", "GET", -1))
    outputs["lockgate status"] = node.status() + node.status("--json")
    _search(node, outputs, report)
    # No lock is ever asked for twice with one token, so a retry can only be a call on data that was queued.
    if retries := node.metric("lockgate_fair_retries_total"):
        report.add("calls on data were queued", f"{node.name} counts {retries:.0f} retries")


def _check_lookups(node, keys, report):
    for key in keys:
        path = f"/api/locks/{quote(key, safe='')}"
        status, body = node.get(path)
        if status < http.HTTPStatus.BAD_REQUEST:
            report.add("/api/locks/KEY accepted data", f"{node.name} gave {status} for {key}")
        _search(node, {"/api/locks/KEY": body, "/api/locks/KEY/history": node.get(f"{path}/history")[1]}, report)


def _search(node, outputs, report):
    for output, text in outputs.items():
        if excerpt := canaries.find(text):
            report.add(f"data is in {output}", f"{node.name} shows {excerpt!r}")
