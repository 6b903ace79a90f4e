"""The tables and the plot of a run."""

from statistics import median

from lock_figures.report import table

from .clusters import FORWARDED, FREE_LOCKS, GETS, LOCKS, MASTERS, SINGLE, TWEMPROXY

BEGIN = "<!-- topologies: begin (written by bench/run topologies; text outside these two marks is kept) -->"
END = "<!-- topologies: end -->"
LABELS = {SINGLE: "one server", TWEMPROXY: "one server, through twemproxy"} | {count: f"cluster of {count}" for count in MASTERS}


def of(rounds: list[dict], name: str | int, figure: str, against: str | int | None = None) -> float:
    """The median over the rounds, of the ratio within each if `against` names another upstream."""
    return median(one[name][figure] / (one[against][figure] if against else 1) for one in rounds)


def markdown(about: dict, loads: dict, failovers: list[dict]) -> str:
    measured = [
        (f"`{load.command.split()[0]} -P {load.depth}`, {LABELS[name]}", f"{of(rounds, name, 'rate'):,.0f}",
         *(f"{of(rounds, name, figure):.2f}" for figure in ("proxy_us", "masters_us", "commands")))
        for load, rounds in loads.items() if load not in FREE_LOCKS for name in load.upstreams
    ]
    free_locks = [
        (load.label, f"{median(one[3]['rate'] / base[3]['rate'] for one, base in zip(loads[load], loads[FORWARDED], strict=True)):.2f}",
         *(f"{of(loads[load], 3, figure):.2f}" for figure in ("proxy_us", "masters_us", "commands")))
        for load in FREE_LOCKS
    ]
    sizing = [
        (f"{rate:,} acquires/s, {LABELS[name]}", f"{of(loads[LOCKS], name, 'proxy_us') * rate / 1e6:.2f}",
         f"{of(loads[LOCKS], name, 'masters_us') * rate / 1e6 / masters:.2f}")
        for rate, name, masters in ((50_000, SINGLE, 1), (50_000, 1, 1), (150_000, 6, 6))
    ]
    return "\n\n".join([
        f"{about['cpu']}, {about['memory']}, {about['system']}.\n"
        f"Lockgate at commit {about['commit']}. {len(failovers)} rounds, medians.",
        table("Targets", ("figure", "target", "measured", "reached"), _targets(loads, failovers)),
        table("Sentinel failover", ("seconds to the first grant", ""), [
            ("from the kill, median", f"{median(one['granted_s'] for one in failovers):.2f}"),
            ("from Sentinel's `+promoted-slave`, at most", f"{max(one['granted_s'] - one['promoted_s'] for one in failovers):.2f}"),
        ]),
        table("Per request", ("", "requests/s", "proxy CPU, µs", "CPU of all masters, µs", "upstream commands"), measured),
        table("Free locks on three masters, `-P 1`", ("", "rate ÷ a forwarded `SET`", "proxy CPU, µs", "CPU of all masters, µs", "upstream commands"), free_locks),
        table("Cores needed, extrapolated", ("", "Lockgate", "each master"), sizing),
    ])


def _targets(loads: dict, failovers: list[dict]) -> list[tuple[str, ...]]:
    def row(figure: str, sign: str, target: float, measured: float) -> tuple[str, ...]:
        is_met = measured <= target if sign == "≤" else measured >= target
        return figure, f"{sign} {target:g}", f"{measured:.2f}", "yes" if is_met else "**no**"

    def three(depth: int, figure: str, against: str | int) -> float:
        return of(loads[GETS[depth]], 3, figure, against)

    return [
        *(row(f"proxy CPU, 3 masters ÷ one server, `-P {depth}`", "≤", most, three(depth, "proxy_us", SINGLE)) for depth, most in ((1, 1.3), (64, 1.6))),
        *(row(f"proxy CPU, 3 masters ÷ twemproxy, `-P {depth}`", "≤", most, three(depth, "proxy_us", TWEMPROXY)) for depth, most in ((1, 0.84), (16, 0.6), (64, 0.23))),
        *(row(f"requests/s, 3 masters ÷ 1 master, `-P {depth}`", "≥", 1, three(depth, "rate", 1)) for depth in GETS),
        row("acquires/s, 3 masters ÷ 1 master", "≥", 1, of(loads[LOCKS], 3, "rate", 1)),
        row("Sentinel failover: seconds from the kill to the first grant", "≤", 5, median(one["granted_s"] for one in failovers)),
        row("of those, after Sentinel's `+promoted-slave`, at most", "≤", 1, max(one["granted_s"] - one["promoted_s"] for one in failovers)),
    ]


def plot(loads: dict) -> str:
    """The cost of an acquire by the number of masters, as SVG."""
    series = (("proxy_us", "Lockgate CPU, µs", "#0969da"), ("masters_us", "masters' CPU, µs", "#cf222e"), ("commands", "upstream commands", "#57606a"))
    top = 4 * (1 + int(max(of(loads[LOCKS], count, figure) for count in MASTERS for figure, *_ in series) / 4))
    parts = ['<rect width="600" height="320" fill="#fff"/>', '<text x="290" y="310">masters</text>']
    for step in range(5):
        parts.append(f'<path d="M60 {270 - 55 * step}H560" stroke="#ddd"/><text x="30" y="{275 - 55 * step}">{top * step // 4}</text>')
    parts += [f'<text x="{100 * count - 44}" y="290">{count}</text>' for count in MASTERS]
    for place, (figure, label, colour) in enumerate(series):
        points = " ".join(f"{100 * count - 40},{270 - 220 * of(loads[LOCKS], count, figure) / top:.0f}" for count in MASTERS)
        parts.append(f'<polyline points="{points}" fill="none" stroke="{colour}" stroke-width="2"/>')
        parts.append(f'<text x="{60 + 170 * place}" y="28" fill="{colour}">{label}</text>')
    return "\n".join(['<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 600 320" font-family="sans-serif" font-size="13">', *parts, "</svg>\n"])
