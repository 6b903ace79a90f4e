"""The tables of a run. A figure that misses its target is bold."""

from statistics import median

from lock_figures.report import table

from .contention import Comparison

BEGIN = "<!-- fair: begin (written by bench/fair; text outside these two marks is kept) -->"
END = "<!-- fair: end -->"

MAX_RATIO = 0.2
MAX_OVER_PERFECT = 1.1
MAX_ADDED_DRAIN_S = 1.0
MAX_ADDED_ATTEMPT_S = 0.001


def _judged(text: str, is_reached: bool) -> str:
    return text if is_reached else f"**{text}**"


def _pair_ms(direct_s: list[float], fair_s: list[float], digits: int = 0) -> str:
    return f"{1000 * median(direct_s):,.{digits}f} / {1000 * median(fair_s):,.{digits}f}"


def _ratio(direct_s: list[float], fair_s: list[float], has_target: bool = True) -> str:
    ratio = median(fair / direct for direct, fair in zip(direct_s, fair_s, strict=True))
    return _judged(f"{ratio:.2f}", ratio <= MAX_RATIO or not has_target)


def _title(result: Comparison) -> str:
    return result.library.title.format(version=result.library.version) + (" (imitated)" if result.library.driver == "imitation" else "")


def _waits(result: Comparison) -> tuple[str, ...]:
    short = result.direct.short_holds.longest_wait_s, result.fair.short_holds.longest_wait_s
    long = result.direct.long_holds.longest_wait_s, result.fair.long_holds.longest_wait_s
    over_perfect = median(long[1]) / result.perfect_wait_s()
    return (
        _title(result), _pair_ms(*short), _ratio(*short, has_target=not result.library.has_own_queue),
        _pair_ms(*long), _judged(f"{over_perfect:.2f}", over_perfect <= MAX_OVER_PERFECT),
    )


def _hand_overs(result: Comparison) -> tuple[str, ...]:
    short = result.direct.short_holds.hand_over_s, result.fair.short_holds.hand_over_s
    long = result.direct.long_holds.hand_over_s, result.fair.long_holds.hand_over_s
    has_target = not result.library.has_own_queue
    return _title(result), _pair_ms(*short, digits=1), _ratio(*short, has_target), _pair_ms(*long, digits=1), _ratio(*long, has_target)


def _drain(result: Comparison) -> tuple[str, ...]:
    drain = result.direct.drain_s, result.fair.drain_s
    added_s = median(fair - direct for direct, fair in zip(*drain, strict=True))
    hand_over = _pair_ms(result.direct.drain_hand_over_s, result.fair.drain_hand_over_s, digits=1)
    return _title(result), hand_over, _pair_ms(*drain), _judged(f"{1000 * added_s:+,.0f}", added_s <= MAX_ADDED_DRAIN_S)


def markdown(about: dict[str, str], rounds: int, results: list[Comparison], attempts: dict[str, tuple[float, float]]) -> str:
    queued = [result for result in results if result.library.waiters == "queued"]
    return "\n\n".join([
        f"{about['cpu']}, {about['memory']}, {about['system']}.\nLockgate at commit {about['commit']}. "
        + (f"{rounds} rounds, medians." if rounds > 1 else "One round."),
        table("Longest wait, Redis / Lockgate in ms", ("library", "5 ms holds", "÷ Redis", "500 ms holds", "÷ perfect order"), [
            _waits(result) for result in queued
        ]),
        table("Hand-over, Redis / Lockgate in ms", ("library", "5 ms holds", "÷ Redis", "500 ms holds", "÷ Redis"), [
            _hand_overs(result) for result in queued
        ]),
        table("Draining the waiters, Redis / Lockgate in ms", ("library", "hand-over", "all waiters", "added"), [
            _drain(result) for result in results
        ]),
        table("A first attempt, µs", ("", "without `fair`", "with `fair`", "added"), [
            (title, f"{1e6 * plain:.0f}", f"{1e6 * fair:.0f}", _judged(f"{1e6 * (fair - plain):+.0f}", fair - plain <= MAX_ADDED_ATTEMPT_S))
            for title, (plain, fair) in attempts.items()
        ]),
    ])
