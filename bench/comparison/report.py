"""The tables and the plot of a run."""

import subprocess
from collections.abc import Callable
from pathlib import Path
from statistics import median

from lock_figures.report import table, verdict_table
from side_by_side.targets import Verdict

from . import systems
from .driver import Load, Sample
from .measure import ALONE, CLIENTS, GRID, HAND_OVER, KEYS, OPEN_LOOP, Results

BEGIN = "<!-- comparison: begin (written by bench/run compare; text outside these two marks is kept) -->"
END = "<!-- comparison: end -->"
# A system that serves less than this share of an offered rate is saturated.
SERVED_MIN = 0.85

AllResults = dict[systems.System, Results]


def _median(results: Results, load: Load, figure: Callable[[Sample], float]) -> float:
    return median(map(figure, results.samples[load]))


def _rate(results: Results, load: Load) -> float:
    return _median(results, load, lambda sample: sample.pairs_per_s)


def _p50_and_p99_ms(results: Results, load: Load, times_us: Callable[[Sample], list[int]]) -> str:
    return " / ".join(f"{median(times_us(sample)[at] for sample in results.samples[load]) / 1000:.2f}" for at in (0, 2))


def headline(found: AllResults) -> str:
    head = ("", "acquire + release, µs", "CPU of all servers, µs", "release to next grant, p50 / p99 ms", "Jain's index",
            "crashed holder, s", "lost in a failover")
    rows: list[tuple[str, ...]] = [(
        system.name,
        f"{_median(results, ALONE, lambda sample: sample.pair_us[0]):,.0f}",
        f"{_median(results, ALONE, lambda sample: sum(sample.cpu_us)):,.0f}",
        _p50_and_p99_ms(results, HAND_OVER, lambda sample: sample.hand_over_us),
        f"{_median(results, HAND_OVER, lambda sample: sample.jain):.2f}",
        f"{results.crash_s:.3f}",
        f"{results.lost} of {results.held}",
    ) for system, results in found.items()]
    return str(table("Overview", head, rows))


def _targets(found: AllResults) -> str:
    def hand_over_us(system: systems.System) -> float:
        return _median(found[system], HAND_OVER, lambda sample: sample.hand_over_us[0])

    goals = [(system, goal) for system, goal in ((systems.LOCKGATE, 1.5), (systems.LIBRARY, 2.5)) if {system, systems.POSTGRES} <= found.keys()]
    return verdict_table([
        Verdict.at_most(f"{system.name}: hand-over ÷ PostgreSQL", goal, hand_over_us(system) / hand_over_us(systems.POSTGRES)) for system, goal in goals
    ])


def _open_loop_cell(results: Results, load: Load) -> str:
    is_saturated = _rate(results, load) < SERVED_MIN * load.rate
    return "saturated" if is_saturated else _p50_and_p99_ms(results, load, lambda sample: sample.pair_us)


def markdown(about: dict[str, str], found: AllResults, is_complete: bool) -> str:
    def by_load(title: str, loads: list[Load], label: Callable[[Load], str], cell: Callable[[Results, Load], str]) -> str:
        rows = [(label(load), *(cell(results, load) for results in found.values())) for load in loads]
        return str(table(title, ("", *(system.name for system in found)), rows))

    def clients_and_keys(load: Load) -> str:
        return f"{load.clients:,} clients, {load.keys:,} key{'s' * (load.keys > 1)}"

    parts = [f"{about['cpu']}, {about['memory']}, {about['system']}.\nLockgate at commit {about['commit']}; {about['versions']}.", _targets(found), headline(found)]
    if is_complete:
        parts += [
            "![Pairs of acquire and release per second, by clients and keys](comparison.svg)",
            by_load("Pairs of acquire and release per second", GRID, clients_and_keys, lambda results, load: f"{_rate(results, load):,.0f}"),
            by_load("CPU of all servers per pair, µs", [load for load in GRID if load.clients == max(CLIENTS)], clients_and_keys,
                    lambda results, load: f"{_median(results, load, lambda sample: sum(sample.cpu_us)):,.0f}"),
            by_load("Jain's index without a pause between holds", [load for load in GRID if load.keys == 1], clients_and_keys,
                    lambda results, load: f"{_median(results, load, lambda sample: sample.jain):.2f}"),
            by_load("A pair at a fixed rate, p50 / p99 ms", OPEN_LOOP, lambda load: f"{load.rate:,} per second", _open_loop_cell),
        ]
    return "\n\n".join(parts)


def plot(found: AllResults, path: Path) -> None:
    """Draws the rates against the number of clients, in one panel for each number of keys."""
    lines = [
        'set terminal svg size 960,380 font "sans-serif,12" background "white"', f'set output "{path}"', f"set multiplot layout 1,{len(KEYS) + 1}",
        "set logscale xy", "set grid", "set yrange [10:200000]", "set xrange [1.5:350]", f"set xtics ({', '.join(map(str, CLIENTS))})",
        'set xlabel "clients"', 'set format y "%.0s%c"', "unset key",
    ]
    styles = [f"with linespoints linewidth 2 linetype {at + 1} title '{system.name.replace('`', '')}'" for at, system in enumerate(found)]
    for keys in KEYS:
        lines += [f'set title "pairs/s on {keys:,} key{"s" * (keys > 1)}"', "plot " + ", ".join(f"'-' {style}" for style in styles)]
        for results in found.values():
            lines += [*(f"{clients} {_rate(results, Load(clients, keys)):.0f}" for clients in CLIENTS), "e"]
    lines += ["unset title; unset tics; unset border; unset xlabel; unset grid", "set key center center"]
    lines += ["plot " + ", ".join(f"NaN {style}" for style in styles), "unset multiplot"]
    subprocess.run(["gnuplot"], input="\n".join(lines), text=True, check=True)
