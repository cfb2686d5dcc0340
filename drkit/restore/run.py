"""The plan actions that restore databases, through a connection string or inside a CloudNativePG pod."""

from __future__ import annotations

from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import replace
from pathlib import Path
from tempfile import gettempdir
from typing import TYPE_CHECKING, Any

from drkit.errors import DrkitError, PreflightFailed, TargetNotEmpty, VerificationFailed
from drkit.points.descriptor import LARGEST_BYTES
from drkit.postgres.access import ByDsn
from drkit.restore import databases, plan, remains, target
from drkit.restore.bounds import GROUPS, SIDE_BY_SIDE
from drkit.restore.databases import Origin
from drkit.restore.engine import journal
from drkit.restore.engine.action import Action
from drkit.restore.stream import feed
from drkit.restore.target import Place

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence
    from contextlib import AbstractContextManager

    from drkit.config.model import Config
    from drkit.points.descriptor import SourceEntry
    from drkit.postgres.connection import Dsn
    from drkit.restore.engine.action import Call
    from drkit.restore.engine.journal import History
    from drkit.restore.engine.plan import Plan, Step
    from drkit.vault.port import Reader, Vault


class DatabaseRestore:
    """The ``RestoreWork`` that restores databases through connection strings.

    Args:
        restore_plan: the plan. Steps with other actions are ignored.
        sources: the sources with full details, by name.
        dsns: the connection strings of the target's databases, by name.
    """

    def __init__(
        self,
        config: Config,
        vaults: Mapping[str, Vault],
        this: Plan,
        sources: Mapping[str, SourceEntry],
        dsns: Mapping[str, Dsn],
    ) -> None:
        self._config, self._vaults, self._plan = config, vaults, this
        self._sources, self._dsns = sources, dsns
        self._opened: dict[str, AbstractContextManager[Reader]] = {}

    @contextmanager
    def prepared(self, restore: str, history: History) -> Iterator[Mapping[str, Action]]:
        missing = sorted({step.details["database"] for step in self._steps(plan.LOAD)} - self._dsns.keys())
        if missing:
            raise PreflightFailed(
                f"target {self._plan.target} no longer has database {', '.join(missing)}, which the plan restores",
                f"add it to clusters.{self._plan.target}.databases again, or start over without --resume",
            )
        session_name = remains.application(restore)
        self._dsns = {name: replace(dsn, application=session_name) for name, dsn in self._dsns.items()}
        with ExitStack() as stack:
            self._open_ahead(stack, history)
            self._preflight(history)
            yield {
                plan.ROLES: Action(self._make_roles),
                plan.CREATE: Action(self._create, GROUPS[plan.CREATE]),
                plan.LOAD: Action(self._load, GROUPS[plan.LOAD]),
                **of_loaded(lambda call: self._place(call.step)),
            }

    def _open_ahead(self, stack: ExitStack, history: History) -> None:
        """Open the first archives, so that Borg connects while the preflight checks run."""
        for step in self._steps(plan.LOAD)[:SIDE_BY_SIDE]:
            source = self._source(step)
            if history.steps.get(step.id) != journal.DONE:
                reader = stack.enter_context(self._vaults[source.vault].open(source.archive))
                self._opened[source.name] = nullcontext(reader)

    def _preflight(self, history: History) -> None:
        """Check all databases and raise one combined error. ``TargetNotEmpty`` takes precedence."""
        problems: list[DrkitError] = []
        for step in self._steps(plan.LOAD):
            try:
                target.preflight(self._place(step), must_be_empty=step.id not in history.steps)
            except (TargetNotEmpty, PreflightFailed) as error:
                problems.append(error)
        if problems:
            not_empty = [error for error in problems if isinstance(error, TargetNotEmpty)]
            first = (not_empty or problems)[0]
            raise type(first)("\n".join(error.message for error in problems), first.hint)

    def _make_roles(self, call: Call) -> dict[str, Any]:
        needed = {role for load in self._steps(plan.LOAD) for role in self._source(load).details["roles"]}
        all_roles = bool(call.step.details["all"])
        servers = {
            tuple(dsn.parameters.get(key) for key in ("host", "hostaddr", "port", "service")): self._at(dsn)
            for dsn in self._dsns.values()
        }
        if not all_roles and not any(databases.missing_roles(server, needed) for server in servers.values()):
            return {}
        source = self._source(call.step)
        text = read_globals(self._vaults[source.vault], source)
        created = [databases.make_roles(server, text, None if all_roles else needed) for server in servers.values()]
        return {"roles_made": [role for names in created for role in names]}

    def _create(self, call: Call) -> None:
        for difference in databases.create(self._place(call.step)):
            call.warn(difference)

    def _load(self, call: Call) -> None:
        database = self._place(call.step)
        # A prefetched archive can be read only once, so a retry reopens it.
        opened = self._opened.pop(database.source.name, None)
        staging = self._config.staging or Path(gettempdir())
        origin = Origin(self._vaults[database.source.vault], opened, staging, call.task)
        # Two databases with one session each use as much CPU as one database with two sessions.
        sessions = max(1, SIDE_BY_SIDE // len(self._steps(plan.LOAD)))
        databases.loading(database, origin, sessions=sessions, resumed=call.begun_before)

    def _steps(self, action: str) -> Sequence[Step]:
        return [step for step in self._plan.steps if step.action == action]

    def _source(self, step: Step) -> SourceEntry:
        return self._sources[step.details["source"]]

    def _place(self, step: Step) -> Place:
        return Place(self._at(self._dsns[step.details["database"]]), self._source(step))

    def _at(self, dsn: Dsn) -> ByDsn:
        return ByDsn(dsn, None, tuple(self._config.postgresql.bin_dirs))


def of_loaded(place: Callable[[Call], Place]) -> dict[str, Action]:
    """Return the actions that follow the load step, which are the same for every kind of server."""

    def apply_settings(call: Call) -> None:
        for difference in databases.put_back_properties(place(call), resumed=call.begun_before):
            call.warn(difference)

    return {
        plan.ANALYZE: Action(lambda call: databases.analyze(place(call)), GROUPS[plan.ANALYZE]),
        plan.PROVE: Action(lambda call: databases.prove(place(call)), GROUPS[plan.PROVE]),
        plan.PUBLISH: Action(lambda call: databases.publish(place(call)), GROUPS[plan.PUBLISH]),
        plan.SETTINGS: Action(apply_settings, GROUPS[plan.SETTINGS]),
    }


def read_globals(vault: Vault, source: SourceEntry) -> str:
    """Return the SQL script with a PostgreSQL server's roles.

    Raises:
        VerificationFailed: the archive does not match its checksum, or is implausibly large.
    """
    if source.size > LARGEST_BYTES:
        raise VerificationFailed(f"{source.name} has {source.size} bytes, which is too large for a roles script")
    blocks: list[bytes] = []
    feed(vault, source, blocks.append)
    # Any role can store bytes of another encoding in its own settings; that must not block the restore of all.
    return b"".join(blocks).decode(errors="replace")
