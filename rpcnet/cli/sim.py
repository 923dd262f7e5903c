"""``rpcnet sim``: simulate the membership protocol with many nodes in virtual time.

The simulator is in ``_simulator/membership/``. This file has the subcommands, and prints their results as tables or
JSON. A *scenario* describes nodes and faults. It runs once for each *seed* of the random generator. The runs yield
*measures* such as the time to detect a failure, and the scenario's *requirements* limit those measures. A *breach* is
an invariant of the protocol that a run has broken.

The exit code is 0 if all requirements were met, 1 if one was missed, and 2 if a scenario or an option is invalid.
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Annotated, Any, NoReturn

import attrs
import click
from rich.console import Console
from rich.markup import escape
from rich.table import Table

from rpcnet import ConfigError
from rpcnet._simulator.membership.campaign import Report, Row, compare, run_all
from rpcnet._simulator.membership.figures import MEASURES
from rpcnet._simulator.membership.plot import plot
from rpcnet._simulator.membership.running import SimulationResult
from rpcnet._simulator.membership.scenario import Scenario, resized
from rpcnet._simulator.membership.scenario_json import scenario_from_json, scenario_to_json
from rpcnet._simulator.membership.scenarios import SCENARIOS, scenario_named
from rpcnet._util.text import decode_text

from ._parameters import CommandGroup, WholeNumber, argument, option, path_type, subcommand
from ._replay import replay

__all__ = ["figures_table", "report_data", "required_table", "scenarios_table", "sim"]

sim: CommandGroup = CommandGroup(
    "sim",
    no_args_is_help=True,
    help="Simulate the membership protocol with many nodes in virtual time, and view saved runs.",
)

_MAX_SEEDS = 100_000

SeedsOption = Annotated[int, option("--seeds", help="The number of runs.", type=WholeNumber(min=1, max=_MAX_SEEDS))]
SeedOption = Annotated[
    int, option("--seed", help="The seed of the first run; the others count up.", type=WholeNumber(min=0))
]
JobsOption = Annotated[
    int | None, option("--jobs", help="Processes to use. Default: the cores.", type=WholeNumber(min=1, max=256))
]
JsonOption = Annotated[bool, option("--json", help="Print one JSON object per scenario, nothing else.", is_flag=True)]
NodesOption = Annotated[
    int | None, option("--nodes", help="Override the number of nodes.", show_default=False, type=int)
]
LossOption = Annotated[
    float | None, option("--loss", help="Override the packet loss, 0 to 1.", show_default=False, type=float)
]
SecondsOption = Annotated[
    float | None, option("--seconds", help="Override the duration, in virtual seconds.", show_default=False, type=float)
]


@subcommand(sim, "list")
def list_scenarios(*, as_json: JsonOption = False) -> None:
    """Show the scenarios that come with rpcnet, with their requirements."""
    if as_json:
        for scenario in SCENARIOS:
            click.echo(json.dumps(json.loads(scenario_to_json(scenario))))
    else:
        _console().print(scenarios_table(SCENARIOS))


@subcommand(sim, "run")
def run(
    scenario: Annotated[str, argument(help="The name of a scenario, see 'rpcnet sim list', or a JSON file with one.")],
    *,
    nodes: NodesOption = None,
    loss: LossOption = None,
    seconds: SecondsOption = None,
    seeds: SeedsOption = 1,
    seed: SeedOption = 0,
    jobs: JobsOption = None,
    plot_to: Annotated[
        Path | None,
        option(
            "--plot",
            help="Draw how the nodes saw each other in the first run, to this SVG file.",
            type=path_type(dir_okay=False),
        ),
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Run one scenario and show the measured values next to the requirements."""
    chosen = _changed(_read(scenario), nodes, loss=loss, seconds=seconds)
    # There is one report for each scenario, so just one here. For a plot, the run of the first seed is kept in full.
    reports = run_all([chosen], range(seed, seed + seeds), jobs=jobs, records_first=plot_to is not None)
    if as_json:
        click.echo(json.dumps(report_data(reports[0])))
    else:
        _show(reports[0])
    if plot_to is not None and reports[0].recorded is not None:
        _draw(reports[0].recorded, plot_to)
    raise click.exceptions.Exit(0 if reports[0].is_met else 1)


@subcommand(sim, "all")
def run_every(
    *,
    seeds: SeedsOption = 20,
    seed: SeedOption = 0,
    jobs: JobsOption = None,
    largest: Annotated[int, option("--up-to", help="Leave out scenarios with more nodes.", type=int)] = 1_000_000,
    as_json: JsonOption = False,
) -> None:
    """Run all scenarios and show the measured values next to the requirements."""
    scenarios = [scenario for scenario in SCENARIOS if scenario.nodes <= largest]
    if not scenarios:
        _refuse(f"--up-to {largest}: there is no scenario with so few nodes")

    def tell(report: Report) -> None:
        verdict = "ok" if report.is_met else "missed"
        click.echo(f"{report.scenario.name}: {verdict}, {report.core_seconds:.0f} s of one core", err=True)

    reports = run_all(scenarios, range(seed, seed + seeds), jobs=jobs, on_report=tell)
    comparisons = compare(reports)  # These are the requirements that relate the results of several scenarios.
    if as_json:
        for report in reports:
            own_comparisons = [row for row in comparisons if row.scenario == report.scenario.name]
            click.echo(json.dumps(report_data(report, own_comparisons)))
    else:
        rows = [row for report in reports for row in report.rows()]
        _console().print(required_table([*rows, *comparisons]))
        _show_breaches(reports)
    raise click.exceptions.Exit(
        0 if all(report.is_met for report in reports) and all(row.is_met for row in comparisons) else 1
    )


subcommand(sim, "replay")(replay)


def _console() -> Console:
    """Return a console for tables. In a pipe or a file it is wider than the default, so that rows are not wrapped."""
    console = Console()
    return console if console.is_terminal else Console(width=140)


def _refuse(message: str) -> NoReturn:
    """Print an error, and end the command with code 2."""
    click.echo(message, err=True)
    raise click.exceptions.Exit(2)


def _read(name: str) -> Scenario:
    """Return the built-in scenario with this name, or else read the JSON file at this path."""
    built_in = scenario_named(name)
    if built_in is not None:
        return built_in
    path = Path(name)
    if path.suffix.lower() != ".json":
        _refuse(f"{name}: there is no such scenario, see 'rpcnet sim list'; a file's name ends in .json")
    try:
        return scenario_from_json(decode_text(path.read_bytes()))
    except OSError as error:
        _refuse(f"{name}: {error.strerror}")
    except ValueError as error:  # This includes the ConfigError for an invalid scenario.
        _refuse(f"{name}: {error}")


def _changed(scenario: Scenario, nodes: int | None, **others: float | None) -> Scenario:
    """Return a scenario with the requested changes, which are added to its title."""
    changes = {name: value for name, value in others.items() if value is not None}
    try:
        changed = attrs.evolve(scenario if nodes is None else resized(scenario, nodes), **changes)  # type: ignore[arg-type]
    except ConfigError as error:
        _refuse(f"{scenario.name}: {error}")
    asked = changes if nodes is None else {"nodes": nodes, **changes}
    if not asked:
        return scenario
    listed = ", ".join(f"{name} = {value:g}" for name, value in asked.items())
    return attrs.evolve(changed, title=f"{scenario.title or scenario.name} (here: {listed})")


def _show(report: Report) -> None:
    """Print the measured values and the requirements of one scenario."""
    console = _console()
    seeds = f"{len(report.seeds)} runs" if len(report.seeds) > 1 else f"seed {report.seeds[0]}"
    title = report.scenario.title or report.scenario.name
    console.print(f"{title}; {seeds}, {report.core_seconds:.1f} s of one core", highlight=False, markup=False)
    console.print(figures_table(report))
    if report.rows():
        console.print(required_table(report.rows()))
    _show_breaches([report])


def _show_breaches(reports: Sequence[Report]) -> None:
    for report in reports:
        for breach in report.breaches:
            click.echo(f"{report.scenario.name}, seed {breach.seed}: {breach.text}")


def _draw(result: SimulationResult, path: Path) -> None:
    try:
        path.write_text(plot(result), encoding="utf-8")
    except OSError as error:
        _refuse(f"{path}: {error.strerror}")


_SHOWN = ("p50", "p95", "max")
"""The statistics that are shown for each measure, besides the mean."""


def _number(value: float) -> str:
    """Format a statistic for a table. It is NaN without samples, and infinite if something never happened."""
    if math.isnan(value):
        return "not measured"
    if math.isinf(value):
        return "never"
    return f"{value:.0f}" if abs(value) >= 100 or value == int(value) else f"{value:.3g}"


def scenarios_table(scenarios: Iterable[Scenario]) -> Table:
    """Return a table of scenarios and their requirements."""
    table = Table("scenario", "nodes", "what happens", "required")
    for scenario in scenarios:
        required = "\n".join(f"{requirement.measure} {requirement}" for requirement in scenario.required)
        table.add_row(escape(scenario.name), str(scenario.nodes), escape(scenario.title), required)
    return table


def required_table(rows: Iterable[Row]) -> Table:
    """Return a table of requirements and measured values."""
    table = Table("scenario", "measure", "required", "measured", "")
    for row in rows:
        table.add_row(
            escape(row.scenario),
            row.measure,
            row.required,
            _number(row.measured),
            "ok" if row.is_met else "[bold red]missed[/bold red]",
        )
    return table


def figures_table(report: Report) -> Table:
    """Return a table of everything that was measured in the runs of one scenario."""
    table = Table("measure", *_SHOWN, "mean", "samples")
    for measure in MEASURES:
        samples = report.samples.get(measure, ())
        if samples:
            values = [_number(report.value(f"{measure}.{kind}")) for kind in (*_SHOWN, "mean")]
            table.add_row(measure, *values, str(len(samples)))
    return table


def _finite(value: float) -> float | str | None:
    """Return a statistic as JSON data, which has no NaN and no infinity."""
    if math.isnan(value):
        return None
    return "never" if math.isinf(value) else value


def report_data(report: Report, more: Sequence[Row] = ()) -> dict[str, Any]:
    """Return the results of one scenario as JSON data. ``more`` are the rows that compare it with other scenarios."""
    return {
        "scenario": report.scenario.name,
        "nodes": report.scenario.nodes,
        "seeds": list(report.seeds),
        "met": report.is_met and all(row.is_met for row in more),
        "required": [
            {
                "measure": row.measure,
                "required": row.required,
                "measured": _finite(row.measured),
                "met": row.is_met,
            }
            for row in (*report.rows(), *more)
        ],
        "figures": {
            measure: {kind: _finite(report.value(f"{measure}.{kind}")) for kind in (*_SHOWN, "mean")}
            for measure in MEASURES
            if report.samples.get(measure)
        },
        "broken": [{"seed": breach.seed, "what": breach.text} for breach in report.breaches],
        "core_seconds": round(report.core_seconds, 3),
    }
