"""Point-in-time recovery, the first step of a restore.

Each selected server is recovered in a scratch server and dumped into a new recovery point on this machine. Whatever
would give less than the user has asked for is a loss, and ``PointInTimeRecovery._settle`` is the only way past one.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

from drkit.common import process
from drkit.common.clock import format_timestamp
from drkit.common.errors import DrkitError, NoSuchPoint, PreflightFailed, RestoreFailed
from drkit.common.watchdog import Watchdog
from drkit.config.sections import CnpgDatabase, Database, source_matches, source_names
from drkit.sources.postgres.details import DATABASE_TRAITS, DumpDetails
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
from drkit.sources.postgres.wal.streams import source_of
from drkit.sources.postgres.wal.windows import windows_for
from drkit.steps import restore_journal
from drkit.steps.base import RecoveryStep, RestoreContext, StepCall
from drkit.steps.recovered_points import RECOVERED, create_point_directory, recovered_descriptor
from drkit.steps.request import RestoreRequest
from drkit.steps.restore_summaries import journal_paths
from drkit.steps.results import RecoveredPoints
from drkit.vault.base import ConfiguredVaults
from drkit.vault.points import archive_names, signing
from drkit.vault.points.catalog import Catalog, open_descriptor
from drkit.vault.points.descriptor import FAILED, Descriptor, SourceEntry
from drkit.vault.points.selection import is_selected, select_newest

_ACCEPTED = "accepted, although data may be missing: "


class RecoverFromWal(RecoveryStep):
    """Which databases exist at the requested time is known only after this step."""

    action = "recover-wal"
    title = "recover PostgreSQL from its base backups and WAL, and dump the recovered databases"

    keep_files: bool
    """Also keep the files of CloudNativePG clusters, so that they can be cloned."""

    def preview(self, context: RestoreContext) -> list[str]:
        return _start_recovery(context).describe()

    def run(self, call: StepCall) -> RecoveredPoints:
        context = call.context
        recovery = _start_recovery(call.context)
        try:
            points = recovery.recover(physical=self.keep_files)
        except DrkitError as error:
            if context.restore_id:
                again = "again " if context.request.accept_data_loss else ""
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
    reported_losses = None
    if context.request.accept_failures:  # only the newest restore can be resumed before its recovery is done
        journal = restore_journal.read_history(journal_paths(context.plan.target)[0])
        reported_losses = {loss for entry in journal.entries_of(restore_journal.StatusEntry) for loss in entry.loss_ids}
    vaults = {name: vault for name, vault in context.vaults.items() if name != RECOVERED}
    archive = WalArchive(context.config, ConfiguredVaults(vaults), context.reporter)
    request = context.request.replace(accept_data_loss=context.plan.accepts_further_loss)
    return context.stack.enter_context(closing(PointInTimeRecovery(archive, context.catalog, request, reported_losses)))


@dataclass(frozen=True, kw_only=True)
class _Subject:
    """A database with a connection string or a CloudNativePG cluster, and how it is recovered."""

    history: SourceHistory
    choice: RecoveryChoice
    at: datetime | None
    required: Sequence[str]
    """The sources that the user has named, on the command line or in ``drkit.yaml``."""
    takes_all: bool
    """Whether the other databases of the cluster belong to it too."""
    dump: DumpChoice | None

    @property
    def time(self) -> datetime:
        end = self.choice.windows[0].end
        return min(self.at or end, end)


class PointInTimeRecovery:
    """The recoveries for one restore.

    Args:
        reported_losses: the ids of the losses that earlier attempts have reported, if the user has accepted losses
            only with ``--resume``.
    """

    def __init__(
        self, archive: WalArchive, catalog: Catalog, request: RestoreRequest, reported_losses: set[str] | None = None
    ) -> None:
        self._archive = archive
        self._catalog = catalog
        self._request = request
        self._reported_losses = reported_losses or set()
        self._accepted_losses: list[DrkitError] = []
        self._stack = ExitStack()
        self._accepts_any = request.accept_data_loss and reported_losses is None
        self._dumps = _newest_dumps(catalog, request.at)
        self._decided = {*dict(request.take), *request.give_up}
        self._losses: list[DrkitError] = []
        self._dropped: list[_Subject] = []
        self._is_damaged = False
        self.warnings: list[str] = []
        self.omitted: list[str] = []

    def close(self) -> None:
        """Stop protecting the recovered files from removal."""
        self._stack.close()

    def describe(self) -> list[str]:
        """Return what ``recover`` would do and its warnings, or raise what it would raise."""
        if self._request.at:
            wait_for_archivers(self._archive, self._request.at)
        subjects = self._choose()
        self._settle()
        for subject in subjects:
            for source in subject.required:
                dump = self._dumps.get(source)
                for absence in predict_absence(subject.history, subject.choice, source, subject.at, dump):
                    self._report_absence(absence)
        self._settle()
        template = "{} is first recovered to {} from its WAL, which replaces its dumps above"
        return [
            *(template.format(item.history.source, format_timestamp(item.time)) for item in subjects),
            *self.warnings,
        ]

    def recover(self, *, physical: bool = False) -> list[Descriptor]:
        """Recover the selected sources. With ``physical``, also keep the files of CloudNativePG clusters.

        Raises:
            DrkitError: there is a loss that the user has not accepted. The hint names the choices.
        """
        wait_for_archivers(self._archive, self._request.at or datetime.now(UTC))
        subjects = self._choose()
        points = list[Descriptor]()
        self._settle()
        while subjects:
            servers: dict[object, list[_Subject]] = {}
            for subject in subjects:
                window = subject.choice.windows[0]
                servers.setdefault((window.record.name, window.timeline, subject.time), []).append(subject)
            points += [point for group in servers.values() for point in self._recover_server(group, physical=physical)]
            self._settle()
            subjects = self._dropped
            self._dropped = []
        return points

    def _report_absence(self, absence: DrkitError) -> None:
        """Without a time, an undo asks for the last state of a dropped database, so that is no loss."""
        if (
            isinstance(absence, DatabaseDropped)
            and absence.existed
            and self._request.policies.searches_for_deleted
            and not self._request.at
        ):
            time = format_timestamp(absence.existed)
            self.warnings.append(
                f"{absence.message}; it is restored as last seen, at {time}; --at can name a later time"
            )
        else:
            self._losses.append(absence)

    def _settle(self) -> None:
        """Raise the losses, unless the user has accepted them.

        The option accepts the first losses that come up, since an attempt without it reports exactly those. With
        ``--resume``, it accepts those that an earlier attempt has reported.
        """
        losses = self._losses
        self._losses = []
        if not losses:
            return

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
        return error

    def _choose(self) -> list[_Subject]:
        listing = WalListing()
        failure = None
        try:
            listing = self._list()
        except DrkitError as error:
            failure = error
        self.warnings += dict.fromkeys(listing.damage.values())
        self._is_damaged = bool(listing.damage)
        config = self._archive.config
        at = self._request.at
        subjects = []
        entries = {source_of(entry): entry for entry in config.databases}
        archived = {source for record in listing.records for mark in record.marks for source in mark.sources}
        for source in sorted({*archived, *map(source_of, config.wal_databases)}):
            history = read_history(listing, source)
            entry = entries.get(source)
            required, takes_all = self._select(history, entry)
            if not (required or takes_all):
                continue
            dump = self._find_dump(history, required, takes_all=takes_all)
            choice = choose_recovery(history, config, at, dump)
            ended_before_dump = dump and history.last_seen and history.last_seen < dump.time
            if ended_before_dump and not (entry and entry.continuous):
                continue  # archiving was turned off before that dump
            self._losses += [refuse_fallback(source, failure, dump)] if failure else choice.losses
            self.warnings += choice.warnings
            if choice.windows:
                subjects.append(
                    _Subject(history=history, choice=choice, at=at, required=required, takes_all=takes_all, dump=dump)
                )
            elif dump is None:
                self.omitted.append(source)
        return subjects

    def _list(self) -> WalListing:
        copy = self._archive.config.copies.get(self._request.from_vault)
        if self._request.from_vault and not (copy and copy.wal):
            raise PreflightFailed("--from-vault restores dumps only", "to use the archived WAL, omit that option")
        return self._stack.enter_context(audit_with_spools(self._archive, datetime.now(UTC)))

    def _select(self, history: SourceHistory, entry: Database | None) -> tuple[list[str], bool]:
        """Return the sources that must exist, and whether all others of a cluster are requested as well."""
        source = history.source
        only = self._request.only
        is_cluster = source.count("/") > 1
        candidates = {source}
        if is_cluster:
            names = (name for period in history.periods for mark in period.marks for name in mark.databases if name)
            candidates = {f"{source}/{name}" for name in names} | {*self._dumps, *only}
            candidates = {name for name in candidates if name.startswith(f"{source}/")}
        required = {name for name in candidates if name in only and not name.endswith("/")}
        if isinstance(entry, CnpgDatabase) and entry.databases is None:
            dumped = candidates & self._dumps.keys()
            is_decided = bool(dumped) and dumped <= self._decided
            return sorted(required - self._decided), not is_decided and is_selected(_placeholder(f"{source}/"), only)
        required |= {name for name in (source_names(entry) if entry else ()) if is_selected(_placeholder(name), only)}
        return sorted(required - self._decided), False

    def _find_dump(self, history: SourceHistory, required: Sequence[str], *, takes_all: bool) -> DumpChoice | None:
        """Return the oldest of the dumps that would be restored without the WAL."""
        names = set(required)
        own = [dump for name, dump in self._dumps.items() if source_matches(name, history.source)]
        if takes_all and own:
            newest = self._catalog.find(max(own, key=lambda dump: dump.time).point)
            names |= {entry.name for entry in newest.sources if entry.name.startswith(f"{history.source}/")}
        if not names or names - self._dumps.keys():
            return None
        for name in names:
            if history.last_seen and self._dumps[name].time > history.last_seen:
                self._dumps[name] = self._as_seen_by_server(name)
        return min((self._dumps[name] for name in names), key=lambda dump: dump.time)

    def _as_seen_by_server(self, source: str) -> DumpChoice:
        """Add the server's identity and time: if its clock is behind, a dump only seems newer than the WAL."""
        dump = self._dumps[source]
        verifier = signing.load_verifier(self._archive.config)
        descriptor = open_descriptor(self._catalog.find(dump.point), self._archive.vaults, verifier)
        for details in (DumpDetails.of(entry) for entry in descriptor.sources if entry.name == source):
            if details.server_identity.isdigit():
                dump = replace(dump, system=details.server_identity)
            with suppress(KeyError, ValueError, TypeError):  # a standby reports no time
                lag = dump.time - datetime.fromisoformat(details.snapshot.time)
                if 0 < lag.total_seconds() <= MAX_SKEW_SECONDS:
                    return replace(dump, time=dump.time - lag)
        return dump

    def _recover_server(self, subjects: Sequence[_Subject], *, physical: bool) -> list[Descriptor]:
        errors: list[DrkitError] = []
        for window in subjects[0].choice.windows[:2]:
            try:
                with recover(self._archive, window, subjects[0].time) as server:
                    point = self._create_point(server, window.record.stream, subjects, physical=physical)
            except Exception as error:  # noqa: BLE001 - one server must not cost the others their recovery
                errors.append(_as_failure(error))
            else:
                self.warnings += [f"{window.record.stream}: an older base backup was used: {error}" for error in errors]
                # Without a database, its roles would only hide those of the point that has one.
                return [point] if any(entry.ok and entry.kind == "database" for entry in point.sources) else []
        errors[0].hint = errors[0].hint or "an earlier time (--at) may still work; list the periods: drkit points"
        for subject in subjects:
            self._fall_back(subject.history.source, errors[0], subject.dump)
        return []

    def _fall_back(self, source: str, error: DrkitError, dump: DumpChoice | None) -> None:
        self._losses.append(refuse_fallback(source, error, dump))
        self.omitted += [] if dump else [source]

    def _create_point(
        self, server: RecoveredServer, stream: str, subjects: Sequence[_Subject], *, physical: bool
    ) -> Descriptor:
        point = archive_names.new_point_id(server.time)
        time = format_timestamp(server.time)
        directory = self._stack.enter_context(create_point_directory(point))
        recovered_dumps.reopen_databases(server)
        roles = recovered_dumps.dump_roles(server, f"globals/{stream}", directory)
        files = {}
        self.warnings += roles.details["warnings"]
        if physical and subjects[0].takes_all and server.can_be_cloned:
            files = recovered_dumps.export_files(server, directory)
        elif physical and subjects[0].takes_all:
            self.warnings.append(f"{stream} is loaded from dumps: it has tablespaces, or another CPU than this machine")
        sources = []
        for subject in subjects:
            prefix = f"{subject.history.source}/"
            names = list(subject.required)
            if subject.takes_all:
                names += [prefix + name for name in recovered_dumps.open_databases(server)]
                names += [
                    name for name, dump in self._dumps.items() if name.startswith(prefix) and dump.time > server.time
                ]
            sources += [self._dump(server, subject, name, directory) for name in dict.fromkeys(names)]
        # A clone would not have the databases that come from elsewhere.
        details = {"passwords": True, "physical": files if all(source.ok for source in sources) else {}}
        created = server.time.replace(microsecond=0)
        cluster = self._archive.config.cluster.name
        entries = (*sources, roles.replace(details=details))
        descriptor = Descriptor(
            id=point, cluster=cluster, created=created, finished=created, sources=entries, versions={}
        )
        recovered_descriptor(directory).write(descriptor)
        if not subjects[0].at and (datetime.now(UTC) - server.time).total_seconds() > MAX_LAG_SECONDS:
            self.warnings.append(f"the WAL of {stream} ends at {time}")
        self._archive.reporter.note(f"{stream}: recovered to {time}")
        return descriptor

    def _dump(self, server: RecoveredServer, subject: _Subject, source: str, directory: Path) -> SourceEntry:
        """Return a source's dump, or a failed entry, for which the restore takes the next best point."""
        history = subject.history
        dump = self._dumps.get(source)
        if source in self._decided or (dump and dump.time > server.time):
            return _placeholder(source)
        configured = history.database_of(source, server.time)
        marks = history.marks_until(subject.choice.windows[0], server.time)
        name = locate_database(configured, marks, server.databases)
        if name is None:
            existed = last_existence(history, configured, server.time)
            self._report_absence(refuse_absence(source, server.time, existed, dump))
            if existed:
                choice = RecoveryChoice(windows=windows_for(history.windows, existed))
                self._dropped.append(replace(subject, choice=choice, at=existed, required=[source], takes_all=False))
            self.omitted += [] if existed or dump else [source]
            return _placeholder(source)
        if name != configured:
            self.warnings.append(f"{source}: the database {configured} had been renamed to {name}")
        self.warnings += describe_recreation(source, name, marks, server.databases, dump)
        checksums = self._archive.config.fingerprints == "content"
        try:
            with self._archive.reporter.task(f"reading {source}"):
                work = partial(recovered_dumps.dump_database, server, source, name, directory, checksums=checksums)
                entry = Watchdog(self._archive.config.stall_seconds(subject.choice.windows[0].record.size)).run(work)
        except Exception as error:  # noqa: BLE001 - one database must not cost the others their recovery
            self._fall_back(source, _as_failure(error), dump)
            return _placeholder(source)
        self.warnings += entry.details["warnings"]
        # The planner recognizes the databases of CloudNativePG by this detail.
        instance = {} if source == history.source else {"role": RECOVERED}
        return entry.replace(details={**entry.details, "instance": instance, "warnings": []})


def _placeholder(source: str) -> SourceEntry:
    return SourceEntry(name=source, kind="database", traits=DATABASE_TRAITS, vault=RECOVERED, status=FAILED)


def _as_failure(error: Exception) -> DrkitError:
    process.check_interrupt()
    if isinstance(error, OSError):
        return PreflightFailed(str(error), "check this machine: a recovery needs up to three times the server's size")
    return error if isinstance(error, DrkitError) else RestoreFailed(f"unexpected {type(error).__name__}")


def _newest_dumps(catalog: Catalog, at: datetime | None) -> dict[str, DumpChoice]:
    """Return the dump that the restore would select for each database."""
    try:
        chosen = select_newest([point for point in catalog.points if not point.recovered], at=at).chosen
    except NoSuchPoint:
        return {}
    times = ((item, item.source.started or item.point.created) for item in chosen if item.source.kind == "database")
    return {item.source.name: DumpChoice(point=item.point.id, time=min(time, at or time)) for item, time in times}
