"""The steps of a verification: check the vaults, read or restore their archives, and record what was intact."""

from __future__ import annotations

import json
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import CancelledError, ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial

from drkit.backup.linked_repositories import (
    due_share,
    entries_by_repository,
    is_accepted_loss,
    last_shares,
    suspect_repository,
)
from drkit.cluster.kube.api import KubeApi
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
from drkit.common.progress import Reporter
from drkit.common.values import to_document
from drkit.config.sections import DATABASES
from drkit.interfaces.continuous_archive import ContinuousArchive
from drkit.interfaces.finding_log import FindingLog
from drkit.interfaces.linked_source import LinkedKind
from drkit.interfaces.source_kind import VerifyCall
from drkit.interfaces.trial_restore import is_unrestored, not_restored, try_restore
from drkit.sources.kinds import kind_of
from drkit.vault.base import store_record, unconfigured_vault_error
from drkit.vault.points import archive_names, signing
from drkit.vault.points.archive_reader import stream_archive
from drkit.vault.points.catalog import Catalog, cache_comment, open_descriptor, read_catalog, read_descriptor_text
from drkit.vault.points.descriptor import (
    CHECKSUMS,
    READ,
    RESTORED,
    Descriptor,
    FileLocation,
    SourceEntry,
    decode_descriptor,
    encode_verification,
)
from drkit.vault.points.missing_archives import find_missing_archives, read_all_recorded_archives
from drkit.vault.points.model import Point
from drkit.vault.points.selection import RecoverySet, SelectedSource
from drkit.vault.site import Site
from drkit.verify import read_log

_PARALLEL_READS = 3
"""Starting Borg takes longer than reading most archives."""


class VerifyRun:
    """One verification over the configured vaults, or over ``from_vault`` alone.

    Create it before reading the catalog. Otherwise a backup that ends in between would be recorded but not listed.
    """

    def __init__(self, site: Site, clock: Clock, reporter: Reporter, *, from_vault: str = "") -> None:
        self._config = site.config
        self._vaults = site.vaults
        self._verifier = site.verifier
        self._clock = clock
        self._reporter = reporter
        self._recorded = read_all_recorded_archives(site.vaults, site.config.cluster.name)
        self.findings = FindingLog()
        self.access_errors: list[DrkitError] = []
        """The errors of vaults that could not be checked while others could."""
        self._tolerated_problems = 0
        """The number of problems that do not put the other sources of a point in doubt."""
        self.tried: dict[str, Finding | None] = {}
        """For each source or stream that was to be restored, why it was only read."""
        self._descriptors: dict[str, Descriptor | None] = {}
        self._from_vault = from_vault
        self._selected_vaults = [from_vault] if from_vault else list(site.vaults)
        self._intact: dict[FileLocation, bool] = {}
        """The outcome for each vault and archive that this run has read."""
        self._suspect_vaults: set[str] = set()
        """Vaults that get no routine records: a write can destroy what is needed to repair them."""

    def check_all_vaults(self, catalog: Catalog) -> None:
        """Check all signatures and archive ids, and run ``borg check`` on every vault.

        The catalog must come from ``explain_missing_archives``, so that pruned archives do not count as damage.

        Raises:
            NoSuchPoint: there are no points and no problems.
        """
        problems = catalog.problems
        if self._from_vault:
            single_vault = {self._from_vault: self._vaults[self._from_vault]}
            problems = read_catalog(self._config.cluster.name, single_vault, self._verifier).problems
        for problem in problems:
            with self._collect_or_skip("list of points"):
                raise problem
        for point in catalog.points:
            self._check_descriptor(point)
        self._check_missing_archives(catalog)
        self._selected_vaults = [name for name in self._selected_vaults if not self._is_unused(name, catalog)]
        for name in self._selected_vaults:
            with self._reporter.task(f"borg check of vault {name}"), self._collect_or_skip(f"vault {name}"):
                try:
                    self._vaults[name].check()
                except (VaultFull, VaultReadOnly) as error:  # borg check writes, but the archives can be read
                    self.access_errors.append(error)
                except DrkitError:
                    self._suspect_vaults.add(name)
                    raise
        if not (catalog.points or self.findings.problems or self.access_errors):
            raise NoSuchPoint("there is no recovery point to verify", "create one: drkit backup")

    def _is_unused(self, vault: str, catalog: Catalog) -> bool:
        """Return whether a vault has no repository, and neither the configuration nor a point expects one."""
        config = self._config
        optional = vault == DATABASES and config.cluster.kubeconfig is not None and not config.databases
        if not (optional or vault in config.unused_vaults) or vault in self._suspect_vaults:
            return False
        if any(source.vault == vault for point in catalog.points for source in point.summary.sources):
            return False
        try:
            self._vaults[vault].archives()
        except NoRepository:
            self._reporter.note(f"vault {vault}: skipped, it has no repository and no known source")
            return True
        except DrkitError:
            pass  # the check of the vault reports it
        return False

    def _check_missing_archives(self, catalog: Catalog) -> None:
        """Report missing archives that only this machine's records or another vault know of.

        A vault in which a point has lost source archives is skipped, because that loss is already reported.
        """
        cluster = archive_names.slug(self._config.cluster.name)
        checks = find_missing_archives(
            cluster, catalog.listings, self._recorded, self._config.retention, self._verifier
        )
        listed_ids = {point.id for point in catalog.points}
        reported = {(point.id, vault) for point in catalog.points for _, vault in point.unexplained}
        for vault, check in checks.items():
            point_ids = sorted({item.point for item in check.missing if item.point not in listed_ids})
            archives = [
                item for item in check.missing if item.point in listed_ids and (item.point, vault) not in reported
            ]
            if check.missing:
                self._suspect_vaults.add(vault)
            if (point_ids or archives) and vault in self._selected_vaults:
                with self.findings.collect(f"local records of vault {vault}") as messages:
                    messages.extend(f"recovery point {point} is missing, but was not pruned" for point in point_ids)
                    messages.extend(
                        f"{item.archive} of recovery point {item.point} {item.problem}" for item in archives
                    )
                self._tolerated_problems += len(point_ids) + len(archives)

    @contextmanager
    def _collect_or_skip(self, subject: str) -> Iterator[list[str]]:
        """Collect problems. If there are several vaults, record an access error instead of raising it."""
        try:
            with self.findings.collect(subject) as messages:
                yield messages
        except DrkitError as error:
            if len(self._vaults) == 1:
                raise
            if error.message not in {earlier.message for earlier in self.access_errors}:
                self._reporter.warn(f"{subject}: {error.message}")
                self.access_errors.append(error)

    def _check_descriptor(self, point: Point, *, bypass_cache: bool = False) -> Descriptor | None:
        """Check a point's signature and archive ids, and return its descriptor if the point is usable.

        A missing archive is reported unless it was pruned, but the point stays usable if another vault has a copy. With
        ``bypass_cache``, the descriptor is also read from each vault.
        """
        if point.id in self._descriptors:
            return self._descriptors[point.id]
        lost = sorted(copy for copy in point.unexplained if copy[1] in self._selected_vaults)
        with self.findings.collect(f"point {point.id}") as messages:
            messages.extend(
                f"the archive of {source} in vault {vault} is missing or was replaced" for source, vault in lost
            )
            messages.extend(self._descriptor_read_errors(point, self._selected_vaults) if bypass_cache else ())
            self._descriptors[point.id] = open_descriptor(point, self._vaults, self._verifier)
        if {source for source, _ in lost}.intersection(point.missing_sources):
            self._descriptors[point.id] = None
        else:
            self._tolerated_problems += len(lost)
        return self._descriptors.setdefault(point.id)

    def _descriptor_read_errors(self, point: Point, vaults: Iterable[str]) -> Iterator[str]:
        """Read the descriptor from each vault and yield the errors, which the local cache would hide."""
        name = archive_names.descriptor_name(archive_names.slug(point.summary.cluster), point.id)
        for vault in sorted(point.vaults.keys() & vaults):
            if self._intact.get(FileLocation(vault, name)):
                continue
            try:
                decode_descriptor(read_descriptor_text(self._vaults[vault], name), self._verifier, point.summary.sha256)
            except (VerificationFailed, NoSuchPoint, WrongKey) as error:
                read_log.update_read_log(self._config.cluster.name, point, vault, read_log.DAMAGED)
                yield f"its descriptor in vault {vault}: {error.message}"
            else:
                self._intact[FileLocation(vault, name)] = True

    def verify_checksums(self, point: Point) -> None:
        """Check a point's signature and archive ids, and read every archive to compare its SHA-256."""
        descriptor = self._check_descriptor(point, bypass_cache=True)
        present = {(copy.name, copy.vault) for copy in point.available_entries if copy.vault in self._selected_vaults}
        if descriptor is not None:
            sources = [source for source in descriptor.sources if (source.name, source.vault) in present]
            self._read_archives(point, sources, descriptor.label)
            for source in (source for source in sources if source.linked and self._intact.get(source.location)):
                label = descriptor.label(source)
                with self._track_read(point, source, label), self._reporter.task(f"reading {label}") as task:
                    kind_of(source).read(self._vaults[source.vault], source, task)
        intact = [copy for copy in point.available_entries if self._intact.get(copy.location)]
        if (
            not self._report_unconfigured_vaults(point.sources)
            and len(self.findings.problems) == self._tolerated_problems
            and intact
        ):
            self._store_verification(point, CHECKSUMS, intact, point.vaults)
            for vault in self._selected_vaults:
                self._log_if_intact(point, vault)

    def verify_continuous(self, archive: ContinuousArchive, catalog: Catalog, *, deep: bool) -> None:
        """Verify what was archived between backups."""
        before = len(self.findings.items)
        try:
            archive.verify(catalog, self.findings, self._clock.now(), deep=deep)
        except DrkitError as error:
            self.access_errors.append(error)
        self.tried |= {item.subject: item for item in self.findings.items[before:] if is_unrestored(item)}

    def read_due(self, catalog: Catalog) -> dict[str, read_log.ReadCoverage]:
        """Read the archives that are due, and return the coverage of each reachable vault."""
        cluster = self._config.cluster.name
        now = self._clock.now()
        unreachable = {vault for point in catalog.points for vault in point.unreachable_vaults}
        if not catalog.problems:
            read_log.prune_read_log(cluster, catalog.points)
        covered = {}
        for vault in (name for name in self._selected_vaults if name not in unreachable):
            period = self._config.vaults[vault].read_every
            reads = read_log.last_reads(catalog.points, vault, read_log.load_read_log(cluster), now)
            errors_before = len(self.access_errors)
            for point in read_log.choose_points_to_read(reads, now, period - read_log.lead_time(self._config.schedule)):
                self._read_point_in_vault(point, vault)
                if len(self.access_errors) > errors_before:
                    break
            for repository, entries in entries_by_repository(catalog.points, vault).items():
                self._read_share(repository, entries, period - read_log.lead_time(self._config.schedule))
            reads = read_log.last_reads(catalog.points, vault, read_log.load_read_log(cluster), self._clock.now())
            covered[vault] = read_log.measure_coverage(reads, now, period)
        return covered

    def _read_share(self, repository: str, entries: Sequence[SourceEntry], cycle: float) -> None:
        """Read the share of a linked repository that is due. The loss of the newest backup cannot be accepted."""
        newest = entries[0]
        kind = kind_of(newest)
        if not isinstance(kind, LinkedKind):  # another version of drkit has backed it up
            return

        now = self._clock.now()
        log = last_shares(self._config.cluster.name)
        accepted = self._recorded[newest.vault].accepted
        entries = [newest, *(entry for entry in entries[1:] if not is_accepted_loss(entry.linked, accepted))]
        share = due_share(log.read().get(repository), now, cycle, newest.size)
        subject = f"repository of {newest.name} in vault {newest.vault}"
        before = len(self.findings.problems)
        with (
            self._collect_or_skip(subject) as messages,
            self._reporter.task(f"reading {share.share:.0%} of the {subject}") as task,
        ):
            try:
                result = kind.read_share(self._vaults[newest.vault], entries, share, task)
            except VerificationFailed:
                suspect_repository(self._config.cluster.name, repository)
                raise
            messages.extend(f"the archive {name} is missing or was replaced" for name in result.missing)
            log.write({**log.read(), repository: now})
        self._tolerated_problems += len(self.findings.problems) - before

    def _read_point_in_vault(self, point: Point, vault: str) -> None:
        """Read a point's descriptor and archives in one vault, except those that this run has just restored."""
        unread = {copy.location for copy in point.entries_in(vault)} - self._intact.keys()
        sources: Sequence[SourceEntry] = ()
        with self._collect_or_skip(f"descriptor of {point.id} in vault {vault}") as messages:
            messages.extend(self._descriptor_read_errors(point, [vault]))
            sources = open_descriptor(point, self._vaults, self._verifier).sources
        due = [source for source in sources if source.location in unread]
        place = f"of {point.id} in vault {vault}"
        self._read_archives(point, due, lambda source: f"{'record of ' if source.linked else ''}{source.name} {place}")
        if not messages and self._log_if_intact(point, vault) and unread and vault not in self._suspect_vaults:
            self._store_verification(point, READ, point.entries_in(vault), point.vaults.keys() & {vault})

    def _log_if_intact(self, point: Point, vault: str) -> bool:
        intact = all(self._intact.get(copy.location) for copy in point.entries_in(vault))
        if intact:
            read_log.update_read_log(self._config.cluster.name, point, vault, self._clock.now())
        return intact

    def _report_unconfigured_vaults(self, sources: Iterable[SourceEntry]) -> bool:
        """Record an error for each needed vault that is not configured, and return whether there is any."""
        absent: dict[str, list[str]] = {}
        for source in sources:
            if source.stored and source.vault not in self._vaults and not self._from_vault:
                absent.setdefault(source.vault, []).append(source.name)
        self.access_errors += [unconfigured_vault_error(vault, ", ".join(names)) for vault, names in absent.items()]
        return bool(absent)

    def _read_archives(self, point: Point, sources: Sequence[SourceEntry], label: Callable[[SourceEntry], str]) -> None:
        """Read archives concurrently, and collect the findings in their order."""
        if not sources:
            return
        vaults = ", ".join(sorted({source.vault for source in sources}))
        done = [0] * len(sources)
        total = sum(source.file_size for source in sources)
        abandoned = threading.Event()

        def count(index: int, block: bytes) -> None:
            if abandoned.is_set():
                raise CancelledError
            done[index] += len(block)
            task.update(sum(done), total)

        with self._reporter.task(f"reading {point.id} in vault {vaults}") as task:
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
                abandoned.set()
                pool.shutdown(cancel_futures=True)

    @contextmanager
    def _track_read(self, point: Point, source: SourceEntry, label: str) -> Iterator[list[Finding]]:
        """Collect the findings of one archive, and track whether it could be read."""
        found: list[Finding] = []
        try:
            yield found
        except DrkitError as error:
            if error.unreadable:
                self._intact[source.location] = False
                if isinstance(error, VerificationFailed | NoSuchPoint):
                    read_log.update_read_log(self._config.cluster.name, point, source.vault, read_log.DAMAGED)
                    if source.linked:
                        suspect_repository(self._config.cluster.name, source.linked.repository)
            with self._collect_or_skip(label) if error.unreadable else self.findings.collect(label):
                raise
        else:
            self._intact[source.location] = True
            self.findings.add(label, found)

    def verify_by_restore(self, recovery_set: RecoverySet, api: KubeApi | None = None) -> None:
        """Restore every source into a scratch server and compare the contents with the archives.

        If ``api`` is given, a kind may use that cluster for a dry run.
        """
        chosen = [choice for choice in recovery_set.chosen if self._from_vault in {"", choice.source.vault}]
        points = {choice.point.id: choice.point for choice in chosen}
        descriptors = {point.id: self._check_descriptor(point, bypass_cache=True) for point in points.values()}
        used: dict[str, list[SourceEntry]] = {}
        for choice in sorted(chosen, key=lambda choice: kind_of(choice.source).verified_last):
            descriptor = descriptors[choice.point.id]
            if descriptor is not None and (copy := self._restore(choice, descriptor, api)):
                used.setdefault(choice.point.id, []).append(copy)
        for point in points.values():
            unconfigured = self._report_unconfigured_vaults(
                choice.source for choice in chosen if choice.point.id == point.id
            )
            if not unconfigured and len(self.findings.problems) == self._tolerated_problems and point.id in used:
                restored = [copy for copy in used[point.id] if not self.tried[copy.name]]
                if restored:
                    self._store_verification(point, RESTORED, restored, point.vaults)
                if restored != used[point.id]:
                    self._store_verification(point, CHECKSUMS, used[point.id], point.vaults)

    def _restore(self, choice: SelectedSource, descriptor: Descriptor, api: KubeApi | None) -> SourceEntry | None:
        """Restore the first readable copy of a source, as ``drkit restore`` would. Return it unless it has problems."""
        copies = (
            copy
            for copy in descriptor.sources
            if copy.name == choice.source.name and copy.vault in self._selected_vaults
        )
        before = len(self.findings.problems)
        for copy in choice.point.usable(copies):
            label = descriptor.label(copy)
            with (
                self._track_read(choice.point, copy, label) as found,
                self._reporter.task(
                    f"{'restoring' if kind_of(copy).restores_to_verify else 'opening'} {label}"
                ) as task,
            ):
                call = VerifyCall(
                    entry=copy,
                    descriptor=descriptor,
                    vault=self._vaults[copy.vault],
                    config=self._config,
                    reporter=self._reporter,
                    task=task,
                    api=api,
                )
                found.extend(restore_or_read(call))
            if self._intact.get(copy.location) is not False:
                self._tolerated_problems += len(self.findings.problems) - before
                self.tried[copy.name] = next(filter(is_unrestored, found), None)
                return copy if self._intact.get(copy.location) and all(map(is_unrestored, found)) else None
        return None

    def _store_verification(
        self, point: Point, level: str, verified: Iterable[SourceEntry], vaults: Iterable[str]
    ) -> None:
        """Store a signed record in each vault that these sources of the point were verified."""
        signer = signing.existing_signer(self._config)
        if signer is None:
            self._reporter.note("not recorded in the vault: the signing key is not on this machine")
            return
        at = self._clock.now()
        record = point.make_verification(at, level, verified)
        if not point.can_record(record):
            self._reporter.note(
                f"not recorded in the vault: {point.id} is partly pruned, and retention would expect all of it"
            )
            return
        part = archive_names.verification_part(at)
        name = archive_names.ArchiveName(archive_names.slug(self._config.cluster.name), point.id, part)
        comment = encode_verification(point.id, record, signer)
        report = json.dumps({**to_document(record), "checked": [item.subject for item in self.findings.items]})
        for vault in vaults:
            try:
                stored = store_record(
                    self._vaults[vault], str(name), report.encode(), file_name="verification.json", comment=comment
                )
                cache_comment(self._vaults[vault], stored.archive, comment)
            except DrkitError as error:
                self._reporter.warn(f"vault {vault}: could not record that {point.id} was verified: {error.message}")


def restore_or_read(call: VerifyCall) -> list[Finding]:
    """Restore a source. If that is not possible here, at least compare its checksum."""
    if call.config.verify.skips_restore(call.entry.name):
        found = [not_restored(CannotRestoreHere("verify.skip_restore lists it", "test its restore yourself"))]
    else:
        found = try_restore(partial(kind_of(call.entry).verify, call), call.config.stall_seconds(call.entry.size))
    if any(map(is_unrestored, found)):
        kind_of(call.entry).read(call.vault, call.entry, call.task)
    return found
