"""The tables of a run. A figure that misses its target is bold."""

import math
from collections.abc import Callable
from statistics import mean, median

from lock_figures.report import table

from .contention import OVERLOAD
from .rounds import Comparison, Route

BEGIN = "<!-- fair: begin (written by bench/run fair; text outside these two marks is kept) -->"
END = "<!-- fair: end -->"

MIN_RATE_RATIO = 0.85
MAX_WAIT_RATIO = 0.5
# "As fast" leaves room for the noise between two runs.
MAX_GET_RATIO = 1.5
GET_P99_NOISE_S = 0.005
MIN_JAINS_INDEX = 0.95
MIN_RLOCK_RATE_RATIO = 0.9
MAX_RLOCK_WAIT_RATIO = 0.1
MAX_ADDED_ATTEMPT_S = 0.001

Row = tuple[str, ...]


def _judged(text: str, is_reached: bool) -> str:
    return text if is_reached else f"**{text}**"


def _shown(value: float, digits: int) -> str:
    return "failed" if math.isnan(value) else f"{value:,.{digits}f}"


class Figure:
    """One figure of one load, through the fair nodes and on the route that they are compared with. A failed run makes it NaN."""

    def __init__(self, result: Comparison, load: str, name: str, base: Route = Route.REDIS, route: Route = Route.FAIR) -> None:
        self._base = [run.get(name, math.nan) for run in result.runs[load, base]]
        self._fair = [run.get(name, math.nan) for run in result.runs[load, route]]

    @staticmethod
    def _median(values: list[float]) -> float:
        return math.nan if any(map(math.isnan, values)) else median(values)

    def base(self) -> float:
        return self._median(self._base)

    def fair(self) -> float:
        return self._median(self._fair)

    def means(self) -> tuple[float, float]:
        return mean(self._base), mean(self._fair)

    def pair(self, scale: float = 1, digits: int = 0) -> str:
        return f"{_shown(scale * self.base(), digits)} / {_shown(scale * self.fair(), digits)}"

    def ratio(self, is_reached: Callable[[float], bool] = lambda _: True) -> str:
        ratio = self._median([fair / base if base else math.nan for base, fair in zip(self._base, self._fair, strict=True)])
        return _judged(_shown(ratio, 2), is_reached(ratio))


def _gave_up(result: Comparison, load: str, tasks: int) -> Row:
    if not result.has_run(load):
        return "", ""
    on_redis, fair = Figure(result, load, "gave_up").means()
    return str(tasks), _judged(f"{_shown(on_redis, 1)} / {_shown(fair, 1)}", fair <= on_redis)


def _give_ups(result: Comparison) -> Row:
    return *_gave_up(result, "bursts", result.library.tasks), *_gave_up(result, "overload", OVERLOAD * result.library.tasks)


def _unrelated_get(result: Comparison) -> Row:
    p50 = Figure(result, "bursts", "get_p50_s", base=Route.NO_RULE)
    p99 = Figure(result, "bursts", "get_p99_s", base=Route.NO_RULE)
    is_p99_reached = p99.fair() <= MAX_GET_RATIO * p99.base() + GET_P99_NOISE_S
    return p50.pair(1000, 2), p50.ratio(lambda ratio: ratio <= MAX_GET_RATIO), p99.pair(1000, 1), p99.ratio(lambda _: is_p99_reached)


def _short_holds(result: Comparison) -> Row:
    is_rlock = result.library.adapter == "redisson"
    rate = Figure(result, "short", "grants_per_s")
    wait = Figure(result, "short", "longest_wait_s")
    return (
        rate.pair(), rate.ratio(lambda ratio: ratio >= (MIN_RLOCK_RATE_RATIO if is_rlock else MIN_RATE_RATIO)),
        wait.pair(1000), wait.ratio(lambda ratio: result.library.has_own_queue or ratio <= (MAX_RLOCK_WAIT_RATIO if is_rlock else MAX_WAIT_RATIO)),
    )


def _long_holds(result: Comparison) -> Row:
    index = Figure(result, "long", "jains_index")
    wait = Figure(result, "long", "longest_wait_s")
    return (
        _judged(index.pair(digits=2), index.fair() >= MIN_JAINS_INDEX),
        wait.pair(1000), wait.ratio(lambda ratio: ratio < 1 or result.library.has_own_queue),
    )


def _hand_over(result: Comparison) -> Row:
    default = Figure(result, "hand-over", "hand_over_s")
    delaying = Figure(result, "hand-over", "hand_over_s", route=Route.FAIR_HOLD)
    return _shown(1000 * default.base(), 1), _shown(1000 * default.fair(), 1), default.ratio(), _shown(1000 * delaying.fair(), 1), delaying.ratio()


def _overview(result: Comparison) -> Row:
    missing = ("",) * 5
    _, rate_ratio, _, wait_ratio = _short_holds(result) if result.has_run("short") else missing[:4]
    index, _, _ = _long_holds(result) if result.has_run("long") else missing[:3]
    on_redis, fair, *_ = _hand_over(result) if result.has_run("hand-over") else missing
    return rate_ratio, wait_ratio, index, on_redis and f"{on_redis} / {fair}"


# For each table: the loads that fill it, its title, its columns after the library, and its row.
TABLES: list[tuple[Row, str, Row, Callable[[Comparison], Row]]] = [
    (("short", "long", "hand-over"), "By library", ("rate ÷ Redis", "longest wait ÷ Redis", "Jain's index", "hand-over, ms"), _overview),
    (("bursts", "overload"), "Tasks that give up, Redis / Lockgate", ("tasks", "give up", "tasks in overload", "give up"), _give_ups),
    (("bursts",), "An unrelated `GET`, without / with the rule in ms", ("median", "÷ without", "p99", "÷ without"), _unrelated_get),
    (("short",), "10 ms holds, Redis / Lockgate", ("grants per second", "÷ Redis", "longest wait in ms", "÷ Redis"), _short_holds),
    (("long",), "200 ms holds, Redis / Lockgate", ("Jain's index", "longest wait in ms", "÷ Redis"), _long_holds),
    (("hand-over",), "Hand-over in ms", ("Redis", "Lockgate", "÷ Redis", '`fair_hold = "250ms"`', "÷ Redis"), _hand_over),
]


def markdown(about: dict[str, str], rounds: int, results: list[Comparison], attempts: dict[str, tuple[float, float]]) -> str:
    parts = [
        f"{about['cpu']}, {about['memory']}, {about['system']}.\nLockgate at commit {about['commit']}. "
        + (f"{rounds} rounds." if rounds > 1 else "One round.")
    ]
    for loads, title, columns, row in TABLES:
        if rows := [(result.library.full_title(), *row(result)) for result in results if any(map(result.has_run, loads))]:
            parts.append(table(title, ("library", *columns), rows))
    parts.append(table("A first attempt, µs", ("", "without `fair`", "with `fair`", "added"), [
        (title, f"{1e6 * plain:.0f}", f"{1e6 * fair:.0f}", _judged(f"{1e6 * (fair - plain):+.0f}", fair - plain <= MAX_ADDED_ATTEMPT_S))
        for title, (plain, fair) in attempts.items()
    ]))
    return "\n\n".join(parts)
