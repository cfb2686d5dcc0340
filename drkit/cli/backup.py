"""``drkit backup``."""

from __future__ import annotations

from dataclasses import asdict
from enum import StrEnum
from typing import TYPE_CHECKING, Annotated

import typer

from drkit.cli.common import ConfigOption, JsonOption, exits, handled, reporter, show_json, table
from drkit.observe.text import printable

if TYPE_CHECKING:
    from drkit.backup.run import Outcome
    from drkit.cluster.kube import Api
    from drkit.config.model import Config
    from drkit.observe.progress import Reporter
    from drkit.sources.port import Source


class Group(StrEnum):
    """A group of sources that can be backed up separately."""

    CLUSTER = "cluster"
    DATABASES = "databases"
    MANIFESTS = "manifests"


def add_to(app: typer.Typer) -> None:
    """Register the command."""
    app.command("backup", epilog=exits(3, 10, 11, 12))(backup)


@handled
def backup(
    what: Annotated[Group | None, typer.Argument(help="Back up only this group. Default: everything.")] = None,
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Back up the cluster and seal a signed recovery point."""
    config = _load(config_file)
    with reporter() as progress:
        outcome = _together(config, progress) if config.sealing == "together" else _run(what, config, progress)
    if outcome is None:
        if as_json:
            show_json({"id": None, "complete": True, "incomplete_in": [], "unsealed": {}, "point": None})
        else:
            print(f"nothing to back up: cluster {config.cluster.name} has no databases")
        return
    _show(outcome, as_json=as_json, sealed=config.sealing != "later")
    if outcome.incomplete_in:
        raise typer.Exit(3)


def _run(what: Group | None, config: Config, telling: Reporter) -> Outcome | None:
    """Run the backup. Return None if only databases were requested and the cluster has none yet."""
    from drkit.backup.run import Run
    from drkit.clock import SystemClock
    from drkit.cluster import indexed_job
    from drkit.sources.find import sources
    from drkit.sources.volumes import uncovered
    from drkit.vault.configured import vaults

    opened = vaults(config)
    available = sources(config)
    volumes, warnings = uncovered(available)
    if what is Group.DATABASES:
        # A namespaced account cannot list volumes. The cluster backup reports uncovered volumes anyway.
        warnings = []
    selected = _choose(what, config, available)
    if not selected:
        return None
    part_of = indexed_job.point(indexed_job.asked(_own_api())) if config.sealing == "later" else ""
    run = Run(config, opened, SystemClock(), telling, part_of=part_of)
    return run.execute(selected, volumes=volumes, warnings=warnings)


def _together(config: Config, telling: Reporter) -> Outcome:
    """Wait for the other pods of the Job, then connect to the vaults and seal their archives as one point."""
    from drkit.backup.together import seal
    from drkit.cluster import indexed_job
    from drkit.config.model import source_names
    from drkit.vault.configured import vaults

    api = _own_api()
    telling.note("waiting for the other pods of this Job")
    job = indexed_job.wait_for_others(lambda: indexed_job.asked(api))
    expected = [name for database in config.databases for name in source_names(database)]
    shares = {name: vault for name, vault in vaults(config).items() if name != Group.DATABASES}
    return seal(config, shares, indexed_job.point(job), expected, telling)


def _own_api() -> Api:
    from drkit.cluster import api, in_cluster

    return api.connect(in_cluster.access())


def _load(config_file: ConfigOption) -> Config:
    from drkit.config.load import find, load

    return load(find(config_file))


def _choose(what: Group | None, config: Config, found: tuple[Source, ...]) -> tuple[Source, ...]:
    from drkit.errors import ConfigurationError
    from drkit.points.select import group
    from drkit.sources.find import see_vaults

    selected = tuple(source for source in found if what in (None, group(source.kind), source.kind))
    if not selected and not (what is Group.DATABASES and config.cluster.kubeconfig is not None):
        name = config.cluster.name
        missing = {
            Group.DATABASES: (
                "databases",
                "add cluster: {kubeconfig: …} for CloudNativePG, or databases: [{name: …, dsn: {env: …}}]",
            ),
            Group.MANIFESTS: ("kubeconfig", "add cluster: {kubeconfig: …}"),
            Group.CLUSTER: ("kubeconfig and no servers", "add cluster: {kubeconfig: …}"),
        }
        requirement, hint = missing[what or Group.DATABASES]
        raise ConfigurationError(f"nothing to back up: cluster {name} has no {requirement}", hint)
    see_vaults(config, selected)
    return selected


def _show(outcome: Outcome, *, as_json: bool, sealed: bool) -> None:
    from drkit.cluster.volumes import shown
    from drkit.observe.progress import size

    point = outcome.descriptor
    if as_json:
        unsealed = {vault: error.message for vault, error in outcome.unsealed.items()}
        show_json(
            {
                "id": point.id,
                "complete": outcome.complete,
                "incomplete_in": list(outcome.incomplete_in),
                "unsealed": unsealed,
                "shrinkage": [asdict(notice) for notice in outcome.shrinkage],
                "point": point.as_json(),
            }
        )
        return
    rows = []
    for source in point.sources:
        tables = source.details.get("proof", {}).get("tables", {})
        row_counts = f"{sum(entry['rows'] for entry in tables.values())} rows in {len(tables)} tables" if tables else ""
        sizes = [size(source.size), size(source.added)] if source.stored else ["", ""]
        detail = row_counts or printable(source.error.partition("\n")[0])
        rows.append([printable(point.called(source)), source.status, *sizes, detail])
    table(["SOURCE", "STATUS", "SIZE", "NEW IN VAULT", ""], rows)
    for volume in point.volumes:
        print(f"not backed up: volume {printable(shown(volume))}")
    states = ["sealed" if sealed else "stored, to be sealed by the last pod", *(() if outcome.complete else ("INCOMPLETE",))]
    if outcome.complete:
        states += [f"incomplete in vault {name}" for name in outcome.incomplete_in]
    print(f"recovery point {point.id}: {', '.join(states)}")
    for notice in outcome.shrinkage:
        print(f"warning: {notice.message}\nhint: {notice.hint}")
