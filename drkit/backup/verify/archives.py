"""The steps of a verification: check the vaults, read or restore their archives, and record what was intact.

A signed record in the vault states how far sources of a point were verified. It has one of four levels:

- ``READ``: a routine read of the point's archives in one vault. It only determines when they are due again.
- ``FAILED_TEST``: the sources can be read, but have failed the test of their kind. A restore then offers an older one.
- ``CHECKSUMS``: the sources were read completely, and match their checksums.
- ``RESTORED``: each source also passed the test of its kind, such as a restore into a scratch server.

Retention keeps the newest verified point, so the last two are withheld once the run has found a problem. The exception
is a *tolerated* problem: it is reported like any other, but does not put other sources in doubt. Examples are a missing
archive whose source has a duplicate in another vault, and a readable dump that does not load.

A vault that cannot be reached says nothing about its backups. That is an *access error*, not a problem.

Damage does not end the run. ``FindingLog.collect`` catches ``VerificationFailed``, ``RestoreFailed``, ``NoSuchPoint``
and ``WrongKey``, records them as problems, and continues after its block. So do ``_collect_or_skip`` and
``_track_read``, which build on it. ``run.py: verify`` shows the order of the steps.
"""

from __future__ import annotations

import json
import logging
import threading
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from concurrent.futures import CancelledError, ThreadPoolExecutor
from contextlib import contextmanager
from datetime import datetime
from functools import partial

from drkit.backup.linked_repositories import (
    due_share,
    entries_by_repository,
    is_accepted_loss,
    last_shares,
    suspect_repository,
)
from drkit.backup.verify import read_log
from drkit.common import process
from drkit.common.clock import Clock
from drkit.common.errors import (
    CannotRestoreHere,
    DrkitError,
    NoRepository,
    NoSuchPoint,
    VaultFull,
    VaultReadOnly,
    VerificationFailed,
    WrongKey,
)
from drkit.common.findings import Finding
from drkit.common.phases import Phase
from drkit.common.progress import Reporter, Task
from drkit.common.values import to_document
from drkit.config.sections import DATABASES
from drkit.sources.interfaces.continuous_archive import ContinuousArchive
from drkit.sources.interfaces.finding_log import FindingLog
from drkit.sources.interfaces.linked_source import LinkedKind
from drkit.sources.interfaces.source_kind import VerifyCall
from drkit.sources.interfaces.trial_restore import is_unrestored, not_restored, try_restore
from drkit.sources.kinds import kind_of, plain_name
from drkit.vault.base import store_record, unconfigured_vault_error
from drkit.vault.points import archive_names, signing
from drkit.vault.points.archive_reader import stream_archive
from drkit.vault.points.catalog import Catalog, cache_comment, open_descriptor, read_catalog, read_descriptor_text
from drkit.vault.points.descriptor import (
    CHECKSUMS,
    FAILED_TEST,
    READ,
    RESTORED,
    Descriptor,
    FileLocation,
    SourceEntry,
    decode_descriptor,
    encode_verification,
)
from drkit.vault.points.missing_archives import MissingArchive, find_missing_archives, read_all_recorded_archives
from drkit.vault.points.model import Point
from drkit.vault.points.selection import BackupSet, SelectedSource
from drkit.vault.site import Site

_READING = "reading the backups"
_PARALLEL_READS = 3
"""Several archives are read at once, because starting Borg takes longer than reading most of them."""

_log = logging.getLogger(__name__)


class VerifyRun:
    """One verification over the configured vaults, or over ``from_vault`` alone.

    Create it before reading the catalog. It loads this machine's records of the archives, and in the other order a
    backup that ends in between would be recorded but not listed, and so look missing.

    Attributes:
        access_errors: the errors of vaults that could not be checked while others could.
        tried: for each source or continuous archive that was to be restored, why it was only read. None means that the
            restore was carried out, whatever it has found.
    """

    def __init__(self, site: Site, clock: Clock, reporter: Reporter, *, from_vault: str = "") -> None:
        self.findings = FindingLog()
        self.access_errors: list[DrkitError] = []
        self.tried: dict[str, Finding | None] = {}

        self._config = site.config
        self._cluster = site.config.cluster.name
        self._slug = site.slug
        self._vaults = site.vaults
        self._verifier = site.verifier
        self._clock = clock
        self._reporter = reporter
        self._from_vault = from_vault
        self._selected_vaults = [from_vault] if from_vault else list(site.vaults)
        self._recorded = read_all_recorded_archives(site.vaults, self._cluster)

        self._tolerated_problems = 0
        self._descriptors: dict[str, Descriptor | None] = {}
        """The result of ``_check_descriptor``, by point id."""
        self._intact: dict[FileLocation, bool] = {}
        """True for each file that this run has read, and False for each that it could not read."""
        self._failed_tests: defaultdict[str, list[SourceEntry]] = defaultdict(list)
        """The entries that were read, and have failed the test of their kind, by point id."""
        self._suspect_vaults: set[str] = set()
        """Vaults that get no routine records: a write can destroy what is needed to repair them."""

    # Vaults and descriptors

    def check_all_vaults(self, catalog: Catalog) -> None:
        """Check all signatures and archive ids, and run ``borg check`` on every vault.

        The catalog must come from ``explain_missing_archives``, so that pruned archives do not count as damage.

        Raises:
            NoSuchPoint: there are no points and no problems.
        """
        self._report_listing_errors(catalog)
        for point in catalog.points:
            self._check_descriptor(point)
        self._check_missing_archives(catalog)

        self._selected_vaults = [name for name in self._selected_vaults if not self._is_unused(name, catalog)]
        with Phase(self._reporter, "checking the vaults", len(self._selected_vaults)) as phase:
            for name in self._selected_vaults:
                self._check_repository(name, phase)

        if not (catalog.points or self.findings.problems or self.access_errors):
            raise NoSuchPoint("there is no backup to verify", "create one: drkit backup")

    def _report_listing_errors(self, catalog: Catalog) -> None:
        errors = catalog.problems
        if self._from_vault:
            single_vault = {self._from_vault: self._vaults[self._from_vault]}
            errors = read_catalog(self._cluster, single_vault, self._verifier).problems

        for error in errors:
            with self._collect_or_skip("list of backups"):
                raise error  # the context records it, as damage or as an access error

    def _check_descriptor(self, point: Point, *, bypass_cache: bool = False) -> Descriptor | None:
        """Check a point's signature and archive ids once, and return its descriptor if the point is usable.

        A missing archive is reported unless it was pruned. The point stays usable if another vault has a duplicate.
        With ``bypass_cache``, the check also reads the descriptor from each vault.
        """
        if point.id in self._descriptors:
            return self._descriptors[point.id]

        lost = sorted((source, vault) for source, vault in point.unexplained if vault in self._selected_vaults)
        lost_sources = {source for source, _ in lost}

        descriptor: Descriptor | None = None  # stays None if it is damaged
        with self.findings.collect(f"backup {point.id}", sources=lost_sources) as messages:
            for source, vault in lost:
                messages.append(f"the archive of {source} in vault {vault} is missing or was replaced")
            if bypass_cache:
                messages.extend(self._descriptor_read_errors(point, self._selected_vaults))
            descriptor = open_descriptor(point, self._vaults, self._verifier)

        lost_in_all_vaults = lost_sources.intersection(point.missing_sources)
        if lost_in_all_vaults:
            descriptor = None
        else:
            self._tolerated_problems += len(lost)

        self._descriptors[point.id] = descriptor
        return descriptor

    def _descriptor_read_errors(self, point: Point, vaults: Iterable[str]) -> Iterator[str]:
        """Read the descriptor from each vault and yield the errors, which the local cache would hide."""
        name = archive_names.descriptor_name(archive_names.slug(point.summary.cluster), point.id)

        for vault in sorted(point.vaults.keys() & vaults):
            location = FileLocation(vault, name)
            if self._intact.get(location):
                continue

            try:
                text = read_descriptor_text(self._vaults[vault], name)
                decode_descriptor(text, self._verifier, point.summary.sha256)
            except (VerificationFailed, NoSuchPoint, WrongKey) as error:
                read_log.update_read_log(self._cluster, point, vault, read_log.DAMAGED)
                yield f"its descriptor in vault {vault}: {error.message}"
            else:
                self._intact[location] = True

    def _check_missing_archives(self, catalog: Catalog) -> None:
        """Report missing archives that only this machine's records or another vault know of."""
        rules = self._config.retention
        checks = find_missing_archives(self._slug, catalog.listings, self._recorded, rules, self._verifier)

        for vault, check in checks.items():
            if not check.missing:
                continue
            self._suspect_vaults.add(vault)

            problems = _describe_missing(check.missing, vault, catalog.points)
            if problems and vault in self._selected_vaults:
                self.findings.add(f"local records of vault {vault}", [Finding(message=text) for text in problems])
                self._tolerated_problems += len(problems)

    def _is_unused(self, vault: str, catalog: Catalog) -> bool:
        """Return whether a vault has no repository, and neither the configuration nor a point expects one."""
        config = self._config
        may_have_no_databases = config.cluster.kubeconfig is not None and not config.databases
        is_optional = (vault == DATABASES and may_have_no_databases) or vault in config.unused_vaults
        if not is_optional or vault in self._suspect_vaults:
            return False

        if any(source.vault == vault for point in catalog.points for source in point.summary.sources):
            return False

        try:
            self._vaults[vault].archives()
        except NoRepository:
            self._reporter.note(f"vault {vault}: skipped, it has no repository and no known source")
            return True
        except DrkitError:
            pass  # the check of the repository reports it

        return False

    def _check_repository(self, vault: str, phase: Phase) -> None:
        with self._collect_or_skip(f"vault {vault}"):
            try:
                with phase.step(f"borg check of vault {vault}", f"check vault {vault}"):
                    self._vaults[vault].check()
            except (VaultFull, VaultReadOnly) as error:
                # borg check needs to write. The archives can still be read, so the run continues.
                self.access_errors.append(error)
            except DrkitError:
                self._suspect_vaults.add(vault)
                raise

    # Reading one point

    def verify_checksums(self, point: Point) -> None:
        """Check a point's signature and archive ids, and read every archive to compare its SHA-256."""
        descriptor = self._check_descriptor(point, bypass_cache=True)
        if descriptor is not None:
            self._read_all_sources(point, descriptor)

        has_unconfigured_vault = self._report_unconfigured_vaults(point.sources)
        intact = [entry for entry in point.available_entries if self._is_intact(entry)]
        if has_unconfigured_vault or self._is_in_doubt() or not intact:
            _log.info("not recording %s as verified: it was not read without problems", point.id)
            return

        self._store_verification(point, CHECKSUMS, intact, point.vaults)
        for vault in self._selected_vaults:
            if self._is_intact_in(point, vault):
                read_log.update_read_log(self._cluster, point, vault, self._clock.now())

    def _read_all_sources(self, point: Point, descriptor: Descriptor) -> None:
        selected = [entry for entry in point.available_entries if entry.vault in self._selected_vaults]
        present = {(entry.name, entry.vault) for entry in selected}
        sources = [source for source in descriptor.sources if (source.name, source.vault) in present]
        linked = [source for source in sources if source.linked]

        with Phase(self._reporter, _READING, 1 + len(linked)) as phase:
            with phase.step(f"reading {point.id}", f"read {point.id}") as task:
                self._read_archives(point, sources, descriptor.label, task)

            # Of a linked source, the vault has only a record. Its kind reads the data.
            for source in filter(self._is_intact, linked):
                label = descriptor.label(source)
                with self._track_read(point, source, label), phase.step(f"reading {label}", f"read {label}") as task:
                    kind_of(source).read(self._vaults[source.vault], source, task)

    def _read_archives(
        self, point: Point, sources: Sequence[SourceEntry], label: Callable[[SourceEntry], str], task: Task
    ) -> None:
        """Read archives concurrently, and collect the findings in their order."""
        if not sources:
            return

        total_bytes = sum(source.file_size for source in sources)
        bytes_read = [0] * len(sources)  # one counter for each read, so that the threads need no lock
        abandoned = threading.Event()

        def count(index: int, block: bytes) -> None:
            if abandoned.is_set():
                raise CancelledError
            bytes_read[index] += len(block)
            task.update(sum(bytes_read), total_bytes)

        pool = ThreadPoolExecutor(_PARALLEL_READS, "verify")
        try:
            reads = [
                pool.submit(stream_archive, self._vaults[source.vault], source, partial(count, index))
                for index, source in enumerate(sources)
            ]
            for source, read in zip(sources, reads, strict=True):
                with self._track_read(point, source, label(source)):
                    read.result()
        except KeyboardInterrupt:
            process.stop_all()
            raise
        finally:
            abandoned.set()  # after an error, this ends the running reads at their next block
            pool.shutdown(cancel_futures=True)

    # Routine reads

    def read_due(self, catalog: Catalog) -> dict[str, read_log.ReadCoverage]:
        """Read the archives that are due, and return the coverage of each reachable vault."""
        now = self._clock.now()
        if not catalog.problems:  # otherwise, a point that is not listed may still exist
            read_log.prune_read_log(self._cluster, catalog.points)

        unreachable = {vault for point in catalog.points for vault in point.unreachable_vaults}
        reachable = [vault for vault in self._selected_vaults if vault not in unreachable]
        due = {vault: self._find_due(vault, catalog.points, now) for vault in reachable}
        total = sum(len(due[vault]) + len(entries_by_repository(catalog.points, vault)) for vault in reachable)

        with Phase(self._reporter, _READING, total) as phase:
            return {vault: self._read_due_in(vault, catalog.points, due[vault], now, phase) for vault in reachable}

    def _cycle_seconds(self) -> float:
        # Archives become due before the period ends, so that one failed run leaves none overdue.
        return read_log.PERIOD_SECONDS - read_log.lead_time(self._config.schedule)

    def _find_due(self, vault: str, points: Sequence[Point], now: datetime) -> Sequence[Point]:
        reads = read_log.last_reads(points, vault, read_log.load_read_log(self._cluster), now)
        due = read_log.choose_points_to_read(reads, now, self._cycle_seconds())

        _log.info("vault %s: %d recovery points are due to be read", vault, len(due))
        return due

    def _read_due_in(
        self, vault: str, points: Sequence[Point], due: Sequence[Point], now: datetime, phase: Phase
    ) -> read_log.ReadCoverage:
        errors_before = len(self.access_errors)
        for point in due:
            subject = f"{point.id} in vault {vault}"
            with phase.step(f"reading {subject}", f"read {subject}") as task:
                self._read_point_in_vault(point, vault, task)

            if len(self.access_errors) > errors_before:
                _log.info("reading no further points in vault %s: it cannot be accessed", vault)
                break

        for repository, entries in entries_by_repository(points, vault).items():
            self._read_share(repository, entries, self._cycle_seconds(), phase)

        reads_after = read_log.last_reads(points, vault, read_log.load_read_log(self._cluster), self._clock.now())
        return read_log.measure_coverage(reads_after, now, read_log.PERIOD_SECONDS)

    def _read_point_in_vault(self, point: Point, vault: str, task: Task) -> None:
        """Read a point's descriptor and archives in one vault, except those that this run has just restored."""
        place = f"of {point.id} in vault {vault}"
        unread = {entry.location for entry in point.entries_in(vault)} - self._intact.keys()

        def label(source: SourceEntry) -> str:
            if source.linked:
                return f"record of {source.name} {place}"
            return f"{source.name} {place}"

        sources: Sequence[SourceEntry] = ()  # stays empty if the descriptor cannot be read
        with self._collect_or_skip(f"descriptor {place}") as descriptor_problems:
            descriptor_problems.extend(self._descriptor_read_errors(point, [vault]))
            sources = open_descriptor(point, self._vaults, self._verifier).sources

        due = [source for source in sources if source.location in unread]
        self._read_archives(point, due, label, task)
        if descriptor_problems or not self._is_intact_in(point, vault):
            return

        read_log.update_read_log(self._cluster, point, vault, self._clock.now())
        if vault in self._suspect_vaults:
            _log.info("not recording the read of %s in vault %s: the vault may need a repair", point.id, vault)
        elif unread:
            sealed_in = [vault] if vault in point.vaults else []
            self._store_verification(point, READ, point.entries_in(vault), sealed_in)

    def _read_share(self, repository: str, entries: Sequence[SourceEntry], cycle: float, phase: Phase) -> None:
        """Read the fraction of a volume's own repository that is due. ``entries`` are its backups, newest first."""
        newest, *older = entries
        kind = kind_of(newest)
        if not isinstance(kind, LinkedKind):
            _log.info("not reading the repository of %s: another version of drkit has backed it up", newest.name)
            return

        # The newest backup must exist even if the user has accepted its loss.
        accepted = self._recorded[newest.vault].accepted
        expected = [newest, *(entry for entry in older if not is_accepted_loss(entry.linked, accepted))]

        now = self._clock.now()
        record = last_shares(self._cluster)
        share = due_share(record.read().get(repository), now, cycle, newest.size)

        subject = f"repository of {newest.name} in vault {newest.vault}"
        problems_before = len(self.findings.problems)
        with (
            self._collect_or_skip(subject, sources=[newest.name]) as messages,
            phase.step(f"reading {share.share:.0%} of the {subject}", f"read the {subject}") as task,
        ):
            try:
                result = kind.read_share(self._vaults[newest.vault], expected, share, task)
            except VerificationFailed:
                suspect_repository(self._cluster, repository)
                raise

            messages.extend(f"the archive {name} is missing or was replaced" for name in result.missing)
            record.write({**record.read(), repository: now})

        self._tolerate_problems_since(problems_before)

    # Restoring

    def verify_by_restore(self, backup_set: BackupSet) -> None:
        """Restore every source into a scratch server and compare the contents with the archives."""
        chosen = [choice for choice in backup_set.chosen if self._from_vault in {"", choice.source.vault}]
        points = {choice.point.id: choice.point for choice in chosen}
        descriptors = {point.id: self._check_descriptor(point, bypass_cache=True) for point in points.values()}

        passed: dict[str, list[SourceEntry]] = {point_id: [] for point_id in points}
        with Phase(self._reporter, "testing the backups", len(chosen)) as phase:
            for choice in sorted(chosen, key=lambda choice: kind_of(choice.source).verified_last):
                descriptor = descriptors[choice.point.id]
                if descriptor is None:
                    _log.info("not restoring %s: recovery point %s is damaged", choice.source.name, choice.point.id)
                elif entry := self._restore(choice, descriptor, phase):
                    passed[choice.point.id].append(entry)

        for point in points.values():
            sources = [choice.source for choice in chosen if choice.point.id == point.id]
            has_unconfigured_vault = self._report_unconfigured_vaults(sources)
            if has_unconfigured_vault or self._is_in_doubt():
                _log.info("not recording %s as verified: this run has found problems", point.id)
            else:
                self._store_restore_results(point, passed[point.id])

    def _restore(self, choice: SelectedSource, descriptor: Descriptor, phase: Phase) -> SourceEntry | None:
        """Restore a source from the first vault in which it can be read, as ``drkit restore`` would.

        Returns:
            The entry that was restored, or at least read, without any other finding. Otherwise None.
        """
        name = choice.source.name
        entries = [entry for entry in descriptor.sources if entry.name == name and entry.vault in self._selected_vaults]
        problems_before = len(self.findings.problems)

        for entry in choice.point.usable(entries):
            problems_of_unreadable = len(self.findings.problems)
            findings = self._restore_entry(choice.point, entry, descriptor, phase)
            is_unreadable = self._intact.get(entry.location) is False
            if is_unreadable:
                continue

            if len(self.findings.problems) > problems_of_unreadable:
                self._failed_tests[choice.point.id].append(entry)

            self._tolerate_problems_since(problems_before)
            self.tried[name] = next((finding for finding in findings if is_unrestored(finding)), None)

            has_other_findings = not all(is_unrestored(finding) for finding in findings)
            if has_other_findings or not self._is_intact(entry):
                return None
            return entry

        return None

    def _restore_entry(self, point: Point, entry: SourceEntry, descriptor: Descriptor, phase: Phase) -> list[Finding]:
        """Restore one archive, and record and return its findings. After a recorded error, the result is empty."""
        label = descriptor.label(entry)
        verb = "restoring" if kind_of(entry).restores_to_verify else "opening"

        with (
            self._track_read(point, entry, label) as findings,
            phase.step(f"{verb} {label}", f"test {plain_name(entry.name)}") as task,
        ):
            call = VerifyCall(
                entry=entry,
                descriptor=descriptor,
                vault=self._vaults[entry.vault],
                config=self._config,
                reporter=self._reporter,
                task=task,
            )
            findings.extend(restore_or_read(call))

        return findings

    def verify_continuous(self, archive: ContinuousArchive, catalog: Catalog, *, deep: bool) -> None:
        """Verify what was archived between backups."""
        findings_before = len(self.findings.items)
        try:
            archive.verify(catalog, self.findings, self._clock.now(), deep=deep)
        except DrkitError as error:
            self.access_errors.append(error)

        for finding in self.findings.items[findings_before:]:
            if is_unrestored(finding):
                self.tried[finding.subject] = finding

    # Keeping track of the outcomes

    @contextmanager
    def _collect_or_skip(self, subject: str, *, sources: Collection[str] = ()) -> Iterator[list[str]]:
        """Collect problems like ``FindingLog.collect``. With several vaults, other errors become access errors."""
        try:
            with self.findings.collect(subject, sources=sources) as messages:
                yield messages
        except DrkitError as error:
            if len(self._vaults) == 1:
                raise

            is_reported = any(earlier.message == error.message for earlier in self.access_errors)
            if not is_reported:
                self._reporter.warn(f"{subject}: {error.message}")
                self.access_errors.append(error)

    @contextmanager
    def _track_read(self, point: Point, source: SourceEntry, label: str) -> Iterator[list[Finding]]:
        """Yield a list for the findings of one archive, and track whether the block could read the archive."""
        findings: list[Finding] = []
        try:
            yield findings
        except DrkitError as error:
            if error.unreadable:  # reading the archive has failed, and not the test of its contents
                self._mark_unreadable(point, source, error)
                collector = self._collect_or_skip(label, sources=[source.name])
            else:
                collector = self.findings.collect(label, sources=[source.name])

            with collector:
                raise  # the collector either records the error, or lets it end the run
        else:
            self._intact[source.location] = True
            self.findings.add(label, findings, sources=[source.name])

    def _mark_unreadable(self, point: Point, source: SourceEntry, error: DrkitError) -> None:
        """Note that an archive could not be read. If it is damaged, the next run reads it again."""
        self._intact[source.location] = False

        if isinstance(error, VerificationFailed | NoSuchPoint):
            read_log.update_read_log(self._cluster, point, source.vault, read_log.DAMAGED)
            if source.linked:
                suspect_repository(self._cluster, source.linked.repository)

    def _is_intact(self, entry: SourceEntry) -> bool:
        return self._intact.get(entry.location, False)

    def _is_intact_in(self, point: Point, vault: str) -> bool:
        return all(self._is_intact(entry) for entry in point.entries_in(vault))

    def _tolerate_problems_since(self, problems_before: int) -> None:
        self._tolerated_problems += len(self.findings.problems) - problems_before

    def _is_in_doubt(self) -> bool:
        """Return whether the run has found a problem that is not tolerated."""
        return len(self.findings.problems) != self._tolerated_problems

    def _report_unconfigured_vaults(self, sources: Iterable[SourceEntry]) -> bool:
        """Record an access error for each needed vault that is not configured, and return whether there is any."""
        if self._from_vault:
            return False

        names_by_vault: dict[str, list[str]] = {}
        for source in sources:
            if source.stored and source.vault not in self._vaults:
                names_by_vault.setdefault(source.vault, []).append(source.name)

        for vault, names in names_by_vault.items():
            self.access_errors.append(unconfigured_vault_error(vault, ", ".join(names)))

        return bool(names_by_vault)

    # Records in the vaults

    def _store_restore_results(self, point: Point, passed: Sequence[SourceEntry]) -> None:
        if failed := self._failed_tests[point.id]:
            self._store_verification(point, FAILED_TEST, failed, point.vaults)

        restored = [entry for entry in passed if self.tried[entry.name] is None]
        if restored:
            self._store_verification(point, RESTORED, restored, point.vaults)

        some_were_only_read = len(restored) < len(passed)
        if some_were_only_read:
            self._store_verification(point, CHECKSUMS, passed, point.vaults)

    def _store_verification(
        self, point: Point, level: str, verified: Iterable[SourceEntry], vaults: Iterable[str]
    ) -> None:
        """Store a signed record in each vault that these sources of the point were verified."""
        signer = signing.existing_signer(self._config)
        if signer is None:
            self._reporter.note("not recorded in the vault: the signing key is not on this machine")
            return

        now = self._clock.now()
        record = point.make_verification(now, level, verified)
        if not point.can_record(record):
            self._reporter.note(
                f"not recorded in the vault: {point.id} is partly pruned, and retention would expect all of it"
            )
            return

        # The signed record is the archive's comment, so that a listing shows it. The file adds what was checked.
        name = str(archive_names.ArchiveName(self._slug, point.id, archive_names.verification_part(now)))
        comment = encode_verification(point.id, record, signer)
        checked = [finding.subject for finding in self.findings.items]
        report = json.dumps({**to_document(record), "checked": checked}).encode()

        for vault in vaults:
            try:
                stored = store_record(self._vaults[vault], name, report, file_name="verification.json", comment=comment)
                cache_comment(self._vaults[vault], stored.archive, comment)
            except DrkitError as error:
                self._reporter.warn(f"vault {vault}: could not record that {point.id} was verified: {error.message}")


def _describe_missing(missing: Sequence[MissingArchive], vault: str, points: Sequence[Point]) -> list[str]:
    """Return a message for each point that is no longer listed, and for each missing archive of a listed one."""
    listed = {point.id: point for point in points}
    unlisted = sorted({archive.point for archive in missing} - listed.keys())
    messages = [f"backup {point_id} is missing, but was not pruned" for point_id in unlisted]

    for archive in missing:
        if archive.point not in listed:
            continue

        # The check of the descriptor has already reported a point that lost sources in this vault.
        is_reported = any(lost_in == vault for _, lost_in in listed[archive.point].unexplained)
        if not is_reported:
            messages.append(f"{archive.archive} of backup {archive.point} {archive.problem}")

    return messages


def restore_or_read(call: VerifyCall) -> list[Finding]:
    """Restore a source. If that is not possible here, at least compare its checksum.

    Raises:
        DrkitError: the backup is damaged, or its vault cannot be read.
    """
    kind = kind_of(call.entry)
    if call.config.verify.skips_restore(call.entry.name):
        reason = CannotRestoreHere("verify.skip_restore lists it", "test its restore yourself")
        findings = [not_restored(reason)]
    else:
        findings = try_restore(partial(kind.verify, call), call.config.stall_seconds(call.entry.size))

    if any(is_unrestored(finding) for finding in findings):
        kind.read(call.vault, call.entry, call.task)

    return findings
