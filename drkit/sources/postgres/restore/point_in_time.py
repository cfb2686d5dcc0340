"""Point-in-time recovery, the first step of a restore.

Each selected PostgreSQL server is recovered from its WAL in a temporary *scratch server*, and dumped into a new
recovery point on this machine. Whatever would give less than the user has asked for is a *loss*. Losses are errors that
are collected, not raised, until ``PointInTimeRecovery._settle`` either raises them all or finds them accepted.

The unit of recovery is a *subject*: a database with a connection string, or a server in the cluster. Subjects that need
the same base backup and time share one scratch server.

A database may have been dropped by the requested time. If ``--only`` or ``drkit.yaml`` names it, that is a loss. It
then becomes a new subject, which another round recovers to the time when it was last seen. If only its cluster was
requested, the new point leaves it out.

In the WAL archive, a *stream* is one PostgreSQL server with its standbys. A *mark* records its position in the WAL and
its databases at one time. A *window* is the period to which one base backup, ``window.record``, can be recovered.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

from drkit.common import process
from drkit.common.clock import format_timestamp
from drkit.common.errors import DrkitError, NoSuchPoint, PreflightFailed, RestoreFailed
from drkit.common.stall_timer import StallTimer
from drkit.config.model import Config
from drkit.config.sections import Database, covers_all_databases, source_matches, source_names, source_prefix
from drkit.sources.postgres.details import DATABASE_TRAITS, DumpDetails, DumpedInstance, GlobalsDetails, PodServer
from drkit.sources.postgres.restore import recovered_dumps
from drkit.sources.postgres.wal.archive import WalArchive, WalListing
from drkit.sources.postgres.wal.history import (
    MAX_LAG_SECONDS,
    DatabaseDropped,
    DumpChoice,
    RecoveryChoice,
    SourceHistory,
    choose_recovery,
    combine_losses,
    describe_recreation,
    last_existence,
    locate_database,
    predict_absence,
    read_history,
    refuse_absence,
    refuse_fallback,
)
from drkit.sources.postgres.wal.recovery import RecoveredServer, recover
from drkit.sources.postgres.wal.replication import MAX_SKEW_SECONDS
from drkit.sources.postgres.wal.spool import audit_with_spools, wait_for_archivers
from drkit.sources.postgres.wal.windows import windows_for
from drkit.steps.base import RecoveryStep, RestoreContext, StepCall
from drkit.steps.recovered_points import RECOVERED, create_point_directory, recovered_descriptor
from drkit.steps.request import RestoreRequest
from drkit.steps.results import RecoveredPoints
from drkit.steps.survey import NO_SURVEY, Survey
from drkit.vault.base import ConfiguredVaults
from drkit.vault.points import archive_names, signing
from drkit.vault.points.catalog import Catalog, open_descriptor
from drkit.vault.points.descriptor import FAILED, Descriptor, SourceEntry
from drkit.vault.points.selection import is_selected, select_newest

_log = logging.getLogger(__name__)

_ACCEPTED = "accepted, although data may be missing: "
_MAX_BASE_BACKUPS_TRIED = 2


class RecoverFromWal(RecoveryStep):
    """Turns archived WAL into recovery points. Which databases exist at the requested time is known only afterwards."""

    action = "recover-wal"
    title = "recover PostgreSQL from its base backups and WAL, and dump the recovered databases"

    def replaces(self, source: str, config: Config) -> bool:
        return any(source_matches(source, source_prefix(entry)) for entry in config.wal_databases)

    def preview(self, context: RestoreContext) -> list[str]:
        return _start_recovery(context).describe()

    def run(self, call: StepCall) -> RecoveredPoints:
        context = call.context
        recovery = _start_recovery(context)

        try:
            points = recovery.recover()
        except DrkitError as error:
            if context.restore_id:  # a run without an id has no journal, and cannot be resumed
                again = "again " if context.request.allow_data_loss else ""
                error.hint += f"\ngive --allow-data-loss {again}with --resume; choose another state without --resume"
                error.explains_resume = True
            raise

        for warning in recovery.warnings:
            call.warn(warning)
        for source in recovery.omitted:
            retry = f"drkit restore --to {context.plan.target} --only {source} --plan"
            call.partial(source, reason="it was not recovered, and has no dump from before that time", retry=retry)

        return RecoveredPoints(recovered_points=tuple(point.id for point in points))


def _start_recovery(context: RestoreContext) -> PointInTimeRecovery:
    """Return a recovery that knows which losses the user has accepted."""
    consent = context.consent

    vaults = {name: vault for name, vault in context.vaults.items() if name != RECOVERED}
    archive = WalArchive(context.config, ConfiguredVaults(vaults), context.reporter)

    # If the plan has losses of its own, the option was meant for those.
    request = context.request.replace(allow_data_loss=consent.is_open and not context.plan.losses)

    recovery = PointInTimeRecovery(archive, context.catalog, request, consent.accepted, context.survey)
    return context.stack.enter_context(closing(recovery))


@dataclass(frozen=True, kw_only=True)
class _Subject:
    """A database with a connection string or a server in the cluster, and how it is recovered."""

    history: SourceHistory
    choice: RecoveryChoice
    """It has at least one window. The first is that of the preferred base backup."""
    at: datetime | None
    """The requested time; None for the newest state."""
    required: Sequence[str]
    """The sources that the user has named, on the command line or in ``drkit.yaml``."""
    takes_all: bool
    """Whether the other databases of the cluster belong to it too."""
    dump: DumpChoice | None
    """What the restore falls back to if the recovery fails; None if one of the databases has no dump."""

    @property
    def time(self) -> datetime:
        """The requested time, or the end of the WAL if that is earlier or no time was requested."""
        end = self.choice.windows[0].end
        return min(self.at, end) if self.at else end

    def describe(self) -> str:
        time = format_timestamp(self.time)
        return f"{self.history.source} is first recovered to {time} from its WAL, which replaces its dumps above"


class PointInTimeRecovery:
    """The recoveries for one restore.

    Args:
        reported_losses: the ids of the losses that earlier attempts have reported, and that the user has accepted.
    """

    def __init__(
        self,
        archive: WalArchive,
        catalog: Catalog,
        request: RestoreRequest,
        reported_losses: set[str] | None = None,
        survey: Survey = NO_SURVEY,
    ) -> None:
        self._archive = archive
        self._catalog = catalog
        self._request = request
        self._survey = survey
        self._stack = ExitStack()

        self._dumps = _newest_dumps(catalog, request.at)
        self._decided = {*dict(request.take), *request.give_up}
        """The sources for which the user has chosen a recovery point, or none at all."""
        self._dropped: list[_Subject] = []
        """The subjects of the next round."""
        self._newer_format: DrkitError | None = None
        self._is_damaged = False
        """Whether the audit of the WAL archive has found damage."""

        self._losses: list[DrkitError] = []
        """The losses that ``_settle`` has yet to decide on."""
        self._accepted_losses: list[DrkitError] = []
        self._reported_losses = reported_losses or set()
        self._accepts_any = request.allow_data_loss

        self.warnings: list[str] = []
        self.omitted: list[str] = []
        """The sources that were not recovered, and have no dump either."""

    def close(self) -> None:
        """Stop protecting the recovered files from removal."""
        self._stack.close()

    def describe(self) -> list[str]:
        """Return what ``recover`` would do and its warnings, or raise what it would raise."""
        if self._request.at:
            wait_for_archivers(self._archive, self._request.at)

        subjects = self._choose_subjects()
        self._settle()

        for subject in subjects:
            for source in subject.required:
                dump = self._dumps.get(source)
                for absence in predict_absence(subject.history, subject.choice, source, subject.at, dump):
                    self._report_absence(absence)
        self._settle()

        return [subject.describe() for subject in subjects] + self.warnings

    def recover(self) -> list[Descriptor]:
        """Recover the selected sources.

        Raises:
            DrkitError: there is a loss that the user has not accepted. The hint names the choices.
        """
        wait_for_archivers(self._archive, self._request.at or datetime.now(UTC))
        subjects = self._choose_subjects()
        self._settle()

        points = []
        while subjects:
            for group in _group_by_server(subjects):
                if point := self._recover_server(group):
                    points.append(point)
            self._settle()

            subjects = self._dropped
            self._dropped = []

        return points

    def _report_absence(self, absence: DrkitError) -> None:
        """Record a missing database as a loss, unless an undo without a time asks for its last state."""
        wants_last_state = self._request.policies.searches_for_deleted and not self._request.at
        if not (wants_last_state and isinstance(absence, DatabaseDropped) and absence.existed):
            self._losses.append(absence)
            return

        time = format_timestamp(absence.existed)
        self.warnings.append(f"{absence.message}; it is restored as last seen, at {time}; --at can name a later time")

    def _settle(self) -> None:
        """Raise the losses, unless the user has accepted them.

        ``--allow-data-loss`` accepts the first losses that come up, since an attempt without it reports exactly those.
        With ``--resume``, it accepts those that an earlier attempt has reported.
        """
        losses = self._losses
        self._losses = []
        if not losses:
            return

        # A single loss has one id, such as dropped/database/shop. Only a refusal has several.
        were_reported = all(self._reported_losses.intersection(loss.loss_ids) for loss in losses)
        if not (self._accepts_any or were_reported):
            raise self._refusal(losses)

        self._accepted_losses += losses
        self.warnings += [f"{_ACCEPTED}{loss.message}" for loss in losses]
        self._accepts_any = False

    def _refusal(self, losses: Sequence[DrkitError]) -> DrkitError:
        """Return the error for new losses. It repeats the accepted ones, which ``--resume`` has to accept again."""
        accepted = "".join(f"{_ACCEPTED}{loss.message}\n" for loss in self._accepted_losses)
        error = combine_losses(losses, f"{accepted}nothing was changed")
        error.loss_ids = tuple(loss_id for loss in (*losses, *self._accepted_losses) for loss_id in loss.loss_ids)

        copies = [name for name, copy in self._archive.config.copies.items() if copy.wal]
        if copies and self._is_damaged and not self._request.from_vault:
            error.hint = f"the copy may have the missing WAL: --from-vault {copies[0]}\n{error.hint}"
        if self._newer_format:
            error.hint = f"{self._newer_format.message_with_hint}\n{error.hint}"
        return error

    def _choose_subjects(self) -> list[_Subject]:
        """Return the subjects that can be recovered, and record the losses that are known beforehand."""
        listing = WalListing()
        listing_error = None
        try:
            listing = self._list_wal()
        except DrkitError as error:
            listing_error = error

        self.warnings += dict.fromkeys(listing.damage.values())
        self._is_damaged = bool(listing.damage)
        self._newer_format = listing.newer_format

        config = self._archive.config
        entries = {source_prefix(entry): entry for entry in config.databases}
        sources = {source_prefix(entry) for entry in config.wal_databases}
        for record in listing.records:
            for mark in record.marks:
                sources.update(mark.sources)

        subjects = []
        for source in sorted(sources):
            history = read_history(listing, source)
            if subject := self._choose_subject(history, entries.get(source), listing_error):
                subjects.append(subject)

        return subjects

    def _choose_subject(
        self, history: SourceHistory, entry: Database | None, listing_error: DrkitError | None
    ) -> _Subject | None:
        """Return how a source is recovered, or None if it is not requested or its WAL is of no use.

        This also records the source's losses. ``entry`` is None if ``drkit.yaml`` no longer lists the source.
        """
        required, takes_all = self._requested_sources(history, entry)
        if not (required or takes_all):
            return None

        at = self._request.at
        if self._survey.is_before_loss and (windows := windows_for(history.windows, at)):
            at = windows[0].reached_time(at)  # the last moment of a server that was lost with its namespace

        dump = self._choose_fallback(history, required, takes_all=takes_all)
        choice = choose_recovery(history, self._archive.config, at, dump)

        is_still_archived = entry is not None and entry.continuous
        ended_before_dump = dump is not None and history.last_seen is not None and history.last_seen < dump.time
        if ended_before_dump and not is_still_archived:
            _log.info("ignoring the WAL of %s: archiving was turned off before its dump", history.source)
            return None

        if listing_error:
            self._losses.append(refuse_fallback(history.source, listing_error, dump))
        else:
            self._losses += choice.losses
        self.warnings += choice.warnings

        if choice.windows:
            return _Subject(history=history, choice=choice, at=at, required=required, takes_all=takes_all, dump=dump)

        if dump is None:
            self.omitted.append(history.source)
        return None

    def _list_wal(self) -> WalListing:
        copy = self._archive.config.copies.get(self._request.from_vault)
        if self._request.from_vault and not (copy and copy.wal):
            raise PreflightFailed("--from-vault restores dumps only", "to use the archived WAL, omit that option")
        return self._stack.enter_context(audit_with_spools(self._archive, datetime.now(UTC)))

    def _requested_sources(self, history: SourceHistory, entry: Database | None) -> tuple[list[str], bool]:
        """Return ``required`` and ``takes_all`` of a subject.

        A database is required if ``--only`` has its full name, or if ``drkit.yaml`` names it and the request selects
        it. A selected cluster that is configured without a list of databases is taken with all that it has.

        A database for which the user has chosen a point, or none at all, is never required. If that holds for all
        dumped databases of a cluster, its others are not taken either.
        """
        only = self._request.only
        candidates = self._candidate_sources(history)
        required = {name for name in candidates if name in only and not name.endswith("/")}
        takes_all = False

        if entry and covers_all_databases(entry):
            dumped = candidates & self._dumps.keys()
            are_all_decided = bool(dumped) and dumped <= self._decided
            takes_all = not are_all_decided and self._selects(f"{history.source}/")
        elif entry:
            required |= {name for name in source_names(entry) if self._selects(name)}

        return sorted(required - self._decided), takes_all

    def _selects(self, source: str) -> bool:
        """Return whether ``--only`` covers a name. Without that option, it covers all."""
        return is_selected(_placeholder(source), self._request.only)

    def _candidate_sources(self, history: SourceHistory) -> set[str]:
        """Return the source itself or, for a cluster, each database that its WAL, a dump or ``--only`` names."""
        is_cluster = history.source.count("/") > 1  # database/NAMESPACE/CLUSTER, as opposed to database/NAME
        if not is_cluster:
            return {history.source}

        prefix = f"{history.source}/"
        candidates = {name for name in (*self._dumps, *self._request.only) if name.startswith(prefix)}
        for period in history.periods:
            for mark in period.marks:
                candidates.update(prefix + name for name in mark.databases if name)

        return candidates

    def _sources_without_wal(self, history: SourceHistory, required: Sequence[str], *, takes_all: bool) -> set[str]:
        """Return the databases that a subject consists of if its WAL is not used. Some may have no dump."""
        names = set(required)

        subject_dumps = [dump for name, dump in self._dumps.items() if source_matches(name, history.source)]
        if takes_all and subject_dumps:
            newest_dump = max(subject_dumps, key=lambda dump: dump.time)
            point = self._catalog.find(newest_dump.point)
            names |= {entry.name for entry in point.sources if entry.name.startswith(f"{history.source}/")}

        return names

    def _choose_fallback(
        self, history: SourceHistory, required: Sequence[str], *, takes_all: bool
    ) -> DumpChoice | None:
        """Return the dump that stands for a subject when it is compared with the WAL, or None if a database has none.

        That is the oldest of its databases' dumps, so the dumps replace the WAL only if all of them are newer.
        """
        names = self._sources_without_wal(history, required, takes_all=takes_all)
        without_dump = names - self._dumps.keys()
        if not names or without_dump:
            return None

        self._correct_dump_times(history, names)
        return min((self._dumps[name] for name in names), key=lambda dump: dump.time)

    def _correct_dump_times(self, history: SourceHistory, names: set[str]) -> None:
        """Put the dumps that seem newer than the WAL on the server's clock, for all later decisions too."""
        for name in names:
            if history.last_seen and self._dumps[name].time > history.last_seen:
                self._dumps[name] = self._as_seen_by_server(name)

    def _as_seen_by_server(self, source: str) -> DumpChoice:
        """Return a source's dump with the identity of its PostgreSQL server, and its time on that server's clock.

        The times in the WAL come from that clock. If it is behind this machine's, a dump only seems newer than the WAL.
        """
        dump = self._dumps[source]
        verifier = signing.load_verifier(self._archive.config)
        descriptor = open_descriptor(self._catalog.find(dump.point), self._archive.vaults, verifier)

        entry = next((entry for entry in descriptor.sources if entry.name == source), None)
        if entry is None:
            return dump

        details = DumpDetails.of(entry)
        if details.server_identity.isdigit():  # otherwise it is only an address
            dump = replace(dump, system=details.server_identity)

        with suppress(ValueError, TypeError):  # a standby reports no time
            lag = dump.time - datetime.fromisoformat(details.snapshot.time)
            if 0 < lag.total_seconds() <= MAX_SKEW_SECONDS:
                return replace(dump, time=dump.time - lag)

        return dump

    def _recover_server(self, subjects: Sequence[_Subject]) -> Descriptor | None:
        """Recover the subjects of one server into a point. Return None if no database was recovered."""
        first = subjects[0]
        errors: list[DrkitError] = []

        for window in first.choice.windows[:_MAX_BASE_BACKUPS_TRIED]:
            try:
                with recover(self._archive, window, first.time) as server:
                    point = self._create_point(server, window.record.stream, subjects)
            except Exception as error:  # noqa: BLE001 - one server must not cost the others their recovery
                errors.append(_as_failure(error))
                continue

            self.warnings += [f"{window.record.stream}: an older base backup was used: {error}" for error in errors]

            # A point without a database would still supply the roles, in place of those that belong to the dumps.
            has_database = any(entry.ok and entry.kind == "database" for entry in point.sources)
            return point if has_database else None

        cause = errors[0]
        cause.hint = cause.hint or "an earlier time (--at) may still work; list the periods: drkit backups"
        for subject in subjects:
            self._fall_back(subject.history.source, cause, subject.dump)

        return None

    def _fall_back(self, source: str, error: DrkitError, dump: DumpChoice | None) -> None:
        self._losses.append(refuse_fallback(source, error, dump))
        if dump is None:
            self.omitted.append(source)

    def _create_point(self, server: RecoveredServer, stream: str, subjects: Sequence[_Subject]) -> Descriptor:
        """Dump the roles and databases of a recovered server into a new point on this machine."""
        point = archive_names.new_point_id(server.time)
        directory = self._stack.enter_context(create_point_directory(point))
        recovered_dumps.reopen_databases(server)

        roles = recovered_dumps.dump_roles(server, f"globals/{stream}", directory)
        self.warnings += GlobalsDetails.of(roles).warnings
        roles = roles.replace(details=GlobalsDetails(passwords=True).document())

        databases = []
        for subject in subjects:
            databases += [self._dump(server, subject, name, directory) for name in self._sources_of(subject, server)]

        created = server.time.replace(microsecond=0)
        descriptor = Descriptor(
            id=point,
            cluster=self._archive.config.cluster.name,
            created=created,
            finished=created,
            sources=(*databases, roles),
            versions={},
        )
        recovered_descriptor(directory).write(descriptor)

        self._report_time(stream, server.time, requested=subjects[0].at)
        return descriptor

    def _sources_of(self, subject: _Subject, server: RecoveredServer) -> list[str]:
        """Return the sources that the new point lists for a subject.

        These include the databases that only a later dump has. The restore would take them for dropped if the point
        did not list them.
        """
        names = list(subject.required)
        if subject.takes_all:
            prefix = f"{subject.history.source}/"
            names += [prefix + name for name in recovered_dumps.list_databases(server)]
            names += [name for name, dump in self._dumps.items() if name.startswith(prefix) and dump.time > server.time]

        return list(dict.fromkeys(names))

    def _report_time(self, stream: str, reached: datetime, *, requested: datetime | None) -> None:
        time = format_timestamp(reached)
        lag = datetime.now(UTC) - reached
        if not requested and lag.total_seconds() > MAX_LAG_SECONDS:
            self.warnings.append(f"the WAL of {stream} ends at {time}")

        self._archive.reporter.note(f"{stream}: recovered to {time}")

    def _dump(self, server: RecoveredServer, subject: _Subject, source: str, directory: Path) -> SourceEntry:
        """Return a source's dump, or a failed entry, for which the restore takes the next best point."""
        history = subject.history
        dump = self._dumps.get(source)
        if source in self._decided or (dump and dump.time > server.time):
            _log.info("not taking %s from the WAL: the user has chosen otherwise, or a dump is newer", source)
            return _placeholder(source)

        configured = history.database_of(source, server.time)
        window = subject.choice.windows[0]
        marks = history.marks_until(window, server.time)
        name = locate_database(configured, marks, server.databases)
        if name is None:
            self._handle_absence(subject, source, database=configured, time=server.time)
            return _placeholder(source)

        if name != configured:
            self.warnings.append(f"{source}: the database {configured} had been renamed to {name}")
        self.warnings += describe_recreation(source, name, marks, server.databases, dump)

        checksums = self._archive.config.fingerprints == "content"
        try:
            with self._archive.reporter.task(f"reading {source}", step=f"reading the recovered {source}"):
                work = partial(recovered_dumps.dump_database, server, source, name, directory, checksums=checksums)
                entry = StallTimer(self._archive.config.stall_seconds(window.record.size)).run(work)
        except Exception as error:  # noqa: BLE001 - one database must not cost the others their recovery
            self._fall_back(source, _as_failure(error), dump)
            return _placeholder(source)

        details = DumpDetails.of(entry)
        self.warnings += details.warnings

        # The planner recognizes a database in the cluster by its pod_server, or else by its instance.
        if pod_server := self._find_pod_server(subject, server.time):
            details = details.replace(pod_server=pod_server.replace(databases=sorted(server.databases)))
        elif source != history.source:
            details = details.replace(instance=DumpedInstance(role=RECOVERED))

        return entry.replace(details=details.replace(warnings=[]).document())

    def _find_pod_server(self, subject: _Subject, time: datetime) -> PodServer | None:
        """Return what the dump nearest to a time says about a server without an operator. The WAL does not have it."""
        prefix = f"{subject.history.source}/"
        stored_points = [point for point in self._catalog.points if not point.recovered]

        for point in sorted(stored_points, key=lambda point: abs(point.created - time)):
            if not any(entry.ok and entry.name.startswith(prefix) for entry in point.summary.sources):
                continue

            try:
                descriptor = open_descriptor(point, self._archive.vaults, signing.load_verifier(self._archive.config))
            except DrkitError as error:
                _log.info("passing over point %s: %s", point.id, error.message)
                continue

            dump = next(entry for entry in descriptor.sources if entry.ok and entry.name.startswith(prefix))
            return DumpDetails.of(dump).pod_server

        for entry in self._archive.config.pod_databases:
            if source_prefix(entry) == subject.history.source:
                return PodServer(entry=entry.model_dump(exclude_defaults=True))
        return None

    def _handle_absence(self, subject: _Subject, source: str, *, database: str, time: datetime) -> None:
        """Report a database that the recovered server does not have. If it once existed, add it to the next round."""
        dump = self._dumps.get(source)
        last_seen = last_existence(subject.history, database, time)
        self._report_absence(refuse_absence(source, time, last_seen, dump))

        if last_seen:
            choice = RecoveryChoice(windows=windows_for(subject.history.windows, last_seen))
            self._dropped.append(replace(subject, choice=choice, at=last_seen, required=[source], takes_all=False))
        elif dump is None:
            self.omitted.append(source)


def _group_by_server(subjects: Sequence[_Subject]) -> list[list[_Subject]]:
    """Group the subjects that need the same base backup, timeline and time."""
    groups: dict[object, list[_Subject]] = {}
    for subject in subjects:
        window = subject.choice.windows[0]
        key = (window.record.name, window.timeline, subject.time)
        groups.setdefault(key, []).append(subject)

    return list(groups.values())


def _placeholder(source: str) -> SourceEntry:
    """Return a failed entry, which has only a database's name and traits. A restore takes it from another point.

    It also lets ``is_selected``, which needs an entry, test a name.
    """
    return SourceEntry(name=source, kind="database", traits=DATABASE_TRAITS, vault=RECOVERED, status=FAILED)


def _as_failure(error: Exception) -> DrkitError:
    """Return any error as a ``DrkitError``. After a signal, raise the interruption, so that it becomes no loss."""
    process.check_interrupt()

    if isinstance(error, OSError):
        return PreflightFailed(str(error), "check this machine: a recovery needs up to three times the server's size")
    return error if isinstance(error, DrkitError) else RestoreFailed(f"unexpected {type(error).__name__}")


def _newest_dumps(catalog: Catalog, at: datetime | None) -> dict[str, DumpChoice]:
    """Return the dump that the restore would select for each database."""
    stored_points = [point for point in catalog.points if not point.recovered]
    try:
        chosen = select_newest(stored_points, at=at).chosen
    except NoSuchPoint:
        return {}

    dumps = {}
    for item in chosen:
        if item.source.kind == "database":
            started = item.source.started or item.point.created
            dumps[item.source.name] = DumpChoice(point=item.point.id, time=min(started, at) if at else started)

    return dumps
