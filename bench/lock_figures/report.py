"""The tables of a run, and which figures were to be reached."""

from side_by_side.memory import MIB
from side_by_side.targets import Verdict

from . import async_calls, rates, redis_instructions, script_text

BEGIN = "<!-- locks: begin (written by bench/run locks; what stands outside these two marks is kept) -->"
END = "<!-- locks: end -->"

SAME_NODE_MS_MAX, ACROSS_NODES_MS_MAX = 2.0, 5.0
EPHEMERAL_BYTES_MAX = 300
GROWTH_MIB_MAX, EXTRA_BYTES_MAX = 30.0, 64.0
# A neighbour's latency is the same when it differs by no more than this; a line a thousand times as long may cost a turn as much more
# as its depth grows: log2(10,000) / log2(10) is 4.
NEIGHBOUR_FACTOR_MAX, TURN_FACTOR_MAX = 1.25, 4.0


def judge(results: dict) -> list[Verdict]:
    verdicts = []

    def add(figure: str, reach: str, measured: str, met: bool) -> None:
        verdicts.append(Verdict(figure, reach, measured, met))

    for stage, module in (("instructions", redis_instructions), ("script_text", script_text), ("rates", rates), ("async", async_calls)):
        if found := results.get(stage):
            verdicts += module.judge(found)
    if hand_over := results.get("hand_over"):
        for way, most in (("same node", SAME_NODE_MS_MAX), ("across nodes", ACROSS_NODES_MS_MAX)):
            p99 = hand_over[way]["p99_ms"]
            add(f"release to the next one's answer, {way}, p99", f"< {most:g} ms", f"{p99:.2f} ms", p99 < most)
        called = hand_over["same node"]["commands"].get("evalsha", 0)
        add("upstream round trips from release to answer, same node", "1", f"{called:.2f}", called < 1.1)
    if memory := results.get("memory"):
        count = f"{memory['count']:,} held locks"
        growth, extra = memory["proxy_growth"] / MIB, memory["lock_bytes"] - memory["plain_bytes"]
        add(f"memory of the proxy for {count}", f"≤ {GROWTH_MIB_MAX:.0f} MB", f"{growth:.1f} MiB", growth <= GROWTH_MIB_MAX)
        add("memory of Redis for each", f"≤ plain ({memory['plain_bytes']:.0f} B) + {EXTRA_BYTES_MAX:.0f} B", f"+ {extra:.1f} B", extra < EXTRA_BYTES_MAX + 1)
        each = memory["ephemeral_growth"] / memory["count"]
        add("memory of the proxy for an EPHEMERAL lock", f"≤ {EPHEMERAL_BYTES_MAX} B", f"{each:.0f} B", each <= EPHEMERAL_BYTES_MAX)
    if crowd := results.get("crowd"):
        factor = crowd["beside_us"]["p50"] / crowd["without_us"]["p50"]
        add(f"another key's latency beside {crowd['waiters']:,} waiters", f"≤ {NEIGHBOUR_FACTOR_MAX:g} × without", f"{factor:.2f}", factor <= NEIGHBOUR_FACTOR_MAX)
        short, long = (sum(crowd["turns"][name][f"{part}_us"] for part in ("proxy", "redis")) for name in ("short", "long"))
        add(f"CPU of a turn in a line of {crowd['waiters']:,}", f"≤ {TURN_FACTOR_MAX:.0f} × a line of 10", f"{long / short:.2f}", long <= TURN_FACTOR_MAX * short)
    return verdicts


def markdown(results: dict) -> str:
    about = results["about"]
    parts = [
        f"{about['cpu']}, {about['memory']}, {about['system']}.\nLockgate at commit {about['commit']}; "
        + "; ".join(about["versions"]) + f". {about['rounds']} rounds, medians.",
        verdict_table(judge(results)),
    ]
    if found := results.get("instructions"):
        parts.append(table("Redis' instructions for a lock and its release, two nodes", redis_instructions.HEAD, redis_instructions.rows(found)))
    if found := results.get("script_text"):
        parts.append(table("Bytes sent to Redis for a lock call and a `GET` in one pipeline, two nodes", script_text.HEAD, script_text.rows(found)))
    if found := results.get("rates"):
        parts.append(table("Under `redis-benchmark -c 50`, one node", rates.HEAD, rates.rows(found)))
    if hand_over := results.get("hand_over"):
        labels = {"same node": "Lockgate, same node", "across nodes": "Lockgate, across two nodes", "direct": "LPUSH to BLPOP on Redis, no lock", "polling": "redis-py's Lock on Redis, polling"}
        parts.append(table("From a release to the waiter's reply, ms", ("", "p50", "p99", "longest", "upstream commands"), [
            (labels[way], f"{row['p50_ms']:.2f}", f"{row['p99_ms']:.2f}", f"{row['longest_ms']:.2f}",
             ", ".join(f"{calls:.0f} {name}" for name, calls in sorted(row.get("commands", {}).items())))
            for way, row in hand_over.items()
        ]))
    if found := results.get("async"):
        parts.append(table("Waiting with and without `ASYNC`", async_calls.HEAD, async_calls.rows(found)))
    if memory := results.get("memory"):
        parts.append(table(f"{memory['count']:,} held locks", ("", "plain SET NX PX", "LOCK.ACQUIRE", "EPHEMERAL"), [
            ("Redis, bytes each", f"{memory['plain_bytes']:.0f}", f"{memory['lock_bytes']:.0f}", ""),
            ("the node's growth after 7 s, MiB", "", f"{memory['proxy_growth'] / MIB:.1f}", f"{memory['ephemeral_growth'] / MIB:.1f}"),
        ]))
    if crowd := results.get("crowd"):
        title = f"Beside and among {crowd['waiters']:,} waiters for one key, which were queued within {crowd['joined_s']:.1f} s, µs"
        parts.append(table(title, ("", "p50", "p99", "CPU of the proxy", "CPU of Redis"), [
            ("take and release another key without waiters", f"{crowd['without_us']['p50']:.0f}", f"{crowd['without_us']['p99']:.0f}", "", ""),
            ("take and release another key beside them", f"{crowd['beside_us']['p50']:.0f}", f"{crowd['beside_us']['p99']:.0f}", "", ""),
            *((f"a turn (release, hand-over, queue again) among {name}", f"{row['p50_us']:.0f}", f"{row['p99_us']:.0f}",
               f"{row['proxy_us']:.0f}", f"{row['redis_us']:.0f}")
              for name, row in (("10", crowd["turns"]["short"]), (f"{crowd['waiters']:,}", crowd["turns"]["long"]))),
        ]))
    return "\n\n".join(parts)


def verdict_table(verdicts: list[Verdict]) -> str:
    return table("Figures to reach", ("figure", "to reach", "measured", "reached"), [
        (verdict.figure, verdict.reach, verdict.measured, "yes" if verdict.met else "**no**") for verdict in verdicts
    ])


def table(title: str, head: tuple[str, ...], rows: list[tuple[str, ...]]) -> str:
    lines = [f"### {title}", "", "| " + " | ".join(head) + " |", "|---|" + "---:|" * (len(head) - 1)]
    return "\n".join(lines + ["| " + " | ".join(row) + " |" for row in rows])
