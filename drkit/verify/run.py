"""One run of ``drkit verify``. All problems are collected, so one damaged archive cannot hide another."""

from __future__ import annotations

import json
from contextlib import contextmanager, nullcontext
from dataclasses import asdict, dataclass, field
from typing import TYPE_CHECKING

from drkit.clock import to_text
from drkit.errors import DrkitError, NoSuchPoint, RestoreFailed, VerificationFailed, WrongKey
from drkit.points import catalogue as catalogues
from drkit.points import names, pins, signing, vanished
from drkit.points.descriptor import CHECKSUMS, READ, RESTORED, decode, encode_verification
from drkit.postgres import programs
from drkit.postgres.scratch import choose
from drkit.restore.stream import discard, feed
from drkit.sources.port import MemoryStream
from drkit.vault.named import not_configured
from drkit.verify import coverage, deep, inside, roles

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence
    from contextlib import AbstractContextManager

    from drkit.clock import Clock
    from drkit.cluster.kube import Api
    from drkit.config.model import Config
    from drkit.observe.progress import Reporter, Task
    from drkit.points.catalogue import Catalogue
    from drkit.points.descriptor import Descriptor, SourceEntry
    from drkit.points.point import Point
    from drkit.points.select import Chosen, RecoverySet
    from drkit.points.signing import Verifier
    from drkit.postgres.scratch.server import Scratch
    from drkit.vault.port import Vault


@dataclass(frozen=True)
class Finding:
    """The problems found in one point, archive or vault; none if it is intact."""

    what: str
    wrong: tuple[str, ...] = ()


@dataclass
class Findings:
    """The results of one verification."""

    items: list[Finding] = field(default_factory=list)

    @property
    def wrong(self) -> list[str]:
        return [f"{item.what}: {text}" for item in self.items for text in item.wrong]

    @contextmanager
    def looking_at(self, what: str) -> Iterator[list[str]]:
        """Yield a list for the subject's problems and record it on exit.

        Errors that mean damage are recorded too. Other errors, such as an unreachable vault or a missing program,
        propagate, because they say nothing about the backup.
        """
        problems: list[str] = []
        try:
            yield problems
        except (VerificationFailed, RestoreFailed, NoSuchPoint, WrongKey) as error:
            problems.append(error.message)
        self.items.append(Finding(what, tuple(problems)))


class Verify:
    """One verification over the configured vaults, or over ``from_vault`` alone."""

    def __init__(
        self,
        config: Config,
        vaults: Mapping[str, Vault],
        verifier: Verifier,
        clock: Clock,
        reporter: Reporter,
        *,
        from_vault: str = "",
    ) -> None:
        self._config = config
        self._vaults = vaults
        self._verifier = verifier
        self._clock = clock
        self._reporter = reporter
        self.findings = Findings()
        self.unreached: list[DrkitError] = []
        """The errors of vaults that could not be checked while others could."""
        self._excused = 0
        """The number of problems that do not prevent a complete restore of any point."""
        self._descriptors: dict[str, Descriptor | None] = {}
        self._from_vault = from_vault
        self._checked = [from_vault] if from_vault else list(vaults)
        self._intact: dict[tuple[str, str], bool] = {}
        """The outcome for each vault and archive that this run has read."""
        self._suspect: set[str] = set()
        """Vaults that get no routine records: a write can destroy what is needed to repair them."""

    def everything(self, catalogue: Catalogue) -> None:
        """Check all signatures and archive ids, and run ``borg check`` on every vault.

        The catalog must come from ``explain_missing_archives``, so that pruned archives do not count as damage.

        Raises:
            NoSuchPoint: there are no points and no problems.
        """
        problems = catalogue.problems
        if self._from_vault:
            single_vault = {self._from_vault: self._vaults[self._from_vault]}
            problems = catalogues.read(self._config.cluster.name, single_vault, self._verifier).problems
        for problem in problems:
            with self._past("list of points"):
                raise problem
        for point in catalogue.points:
            self._descriptor(point)
        self._see_vanished(catalogue.points)
        for name in self._checked:
            with self._reporter.task(f"borg check of vault {name}"), self._past(f"vault {name}"):
                try:
                    self._vaults[name].check()
                except DrkitError:
                    self._suspect.add(name)
                    raise
        if not (catalogue.points or self.findings.wrong or self.unreached):
            raise NoSuchPoint("there is no recovery point to verify", "create one: drkit backup")

    def _see_vanished(self, listed: Sequence[Point]) -> None:
        """Report missing archives that only this machine's records or another vault know of.

        A vault in which a point has lost source archives is skipped, because that loss is already reported.
        """
        cluster = names.slug(self._config.cluster.name)
        # Read the records first. Otherwise a backup that ends in between would be recorded but not listed.
        recorded = pins.read_all(self._vaults, cluster)
        listings = catalogues.ask(cluster, self._vaults).listings
        checks = vanished.look(cluster, listings, recorded, self._config.retention, self._verifier)
        listed_ids = {point.id for point in listed}
        reported = {(point.id, vault) for point in listed for _, vault in point.lost}
        for vault, check in checks.items():
            point_ids = sorted({item.point for item in check.vanished if item.point not in listed_ids})
            archives = [item for item in check.vanished if item.point in listed_ids and (item.point, vault) not in reported]
            if check.vanished:
                self._suspect.add(vault)
            if (point_ids or archives) and vault in self._checked:
                with self.findings.looking_at(f"local records of vault {vault}") as messages:
                    messages.extend(f"recovery point {point} is missing, but was not pruned" for point in point_ids)
                    messages.extend(f"{item.archive} of recovery point {item.point} {item.what}" for item in archives)
                self._excused += len(point_ids) + len(archives)

    @contextmanager
    def _past(self, what: str) -> Iterator[list[str]]:
        """Collect problems. If there are several vaults, record an access error instead of raising it."""
        try:
            with self.findings.looking_at(what) as messages:
                yield messages
        except DrkitError as error:
            if len(self._vaults) == 1:
                raise
            if error.message not in {earlier.message for earlier in self.unreached}:
                self._reporter.warn(f"{what}: {error.message}")
                self.unreached.append(error)

    def _descriptor(self, point: Point, *, out_of_the_vault: bool = False) -> Descriptor | None:
        """Check a point's signature and archive ids, and return its descriptor if the point is usable.

        A missing archive is reported unless it was pruned, but the point stays usable if another vault has a copy. With
        ``bypass_cache``, the descriptor is also read from each vault.
        """
        if point.id in self._descriptors:
            return self._descriptors[point.id]
        lost = sorted(copy for copy in point.lost if copy[1] in self._checked)
        with self.findings.looking_at(f"point {point.id}") as messages:
            messages.extend(
                f"the archive of {source} in vault {vault} is missing or was replaced"
                for source, vault in lost
            )
            messages.extend(self._unreadable(point, self._checked) if out_of_the_vault else ())
            self._descriptors[point.id] = catalogues.open_descriptor(point, self._vaults, self._verifier)
        if {source for source, _ in lost}.intersection(point.missing):
            self._descriptors[point.id] = None
        else:
            self._excused += len(lost)
        return self._descriptors.setdefault(point.id)

    def _unreadable(self, point: Point, vaults: Iterable[str]) -> Iterator[str]:
        """Read the descriptor from each vault and yield the errors, which the local cache would hide."""
        name = str(names.ArchiveName(names.slug(point.summary.cluster), point.id, names.DESCRIPTOR))
        for vault in sorted(point.vaults.keys() & vaults):
            try:
                decode(catalogues.read_small(self._vaults[vault], name), self._verifier, point.summary.sha256)
            except (VerificationFailed, NoSuchPoint, WrongKey) as error:
                coverage.update_log(self._config.cluster.name, point, vault, coverage.DAMAGED)
                yield f"its descriptor in vault {vault}: {error.message}"

    def checksums(self, point: Point) -> None:
        """Check a point's signature and archive ids, and read every archive to compare its SHA-256."""
        descriptor = self._descriptor(point, out_of_the_vault=True)
        present = {(copy.name, copy.vault) for copy in point.copies if copy.vault in self._checked}
        if descriptor is not None:
            for source in descriptor.sources:
                if (source.name, source.vault) in present:
                    self._read(point, source, descriptor.called(source))
        intact = [copy for copy in point.copies if self._intact.get((copy.vault, copy.archive))]
        if not self._out_of_reach(point.sources) and len(self.findings.wrong) == self._excused and intact:
            self._record(point, CHECKSUMS, intact, point.vaults)
            for vault in self._checked:
                self._log_if_intact(point, vault)

    def read_due(self, catalogue: Catalogue) -> dict[str, coverage.Coverage]:
        """Read the archives that are due, and return the coverage of each reachable vault."""
        cluster, now = self._config.cluster.name, self._clock.now()
        unreachable = {vault for point in catalogue.points for vault in point.silent}
        if not catalogue.problems:
            coverage.prune_log(cluster, catalogue.points)
        covered = {}
        for vault in (name for name in self._checked if name not in unreachable):
            period = self._config.vaults[vault].read_every
            reads = coverage.last_reads(catalogue.points, vault, coverage.load_log(cluster), now)
            errors_before = len(self.unreached)
            for point in coverage.choose(reads, now, period - coverage.lead_time(self._config.schedule)):
                self._read_part(point, vault)
                if len(self.unreached) > errors_before:
                    break
            reads = coverage.last_reads(catalogue.points, vault, coverage.load_log(cluster), self._clock.now())
            covered[vault] = coverage.measure(reads, now, period)
        return covered

    def _read_part(self, point: Point, vault: str) -> None:
        """Read a point's descriptor and archives in one vault, except those that this run has just restored."""
        unread = {copy.archive for copy in point.part(vault) if (vault, copy.archive) not in self._intact}
        sources: Sequence[SourceEntry] = ()
        with self._past(f"descriptor of {point.id} in vault {vault}") as messages:
            messages.extend(self._unreadable(point, [vault]))
            sources = catalogues.open_descriptor(point, self._vaults, self._verifier).sources
        for source in sources:
            if source.vault == vault and source.archive in unread:
                self._read(point, source, f"{source.name} of {point.id} in vault {vault}")
        if not messages and self._log_if_intact(point, vault) and unread and vault not in self._suspect:
            self._record(point, READ, point.part(vault), point.vaults.keys() & {vault})

    def _log_if_intact(self, point: Point, vault: str) -> bool:
        intact = all(self._intact.get((vault, copy.archive)) for copy in point.part(vault))
        if intact:
            coverage.update_log(self._config.cluster.name, point, vault, to_text(self._clock.now()))
        return intact

    def _out_of_reach(self, sources: Iterable[SourceEntry]) -> bool:
        """Record an error for each needed vault that is not configured, and return whether there is any."""
        absent: dict[str, list[str]] = {}
        for source in sources:
            if source.stored and source.vault not in self._vaults and not self._from_vault:
                absent.setdefault(source.vault, []).append(source.name)
        self.unreached += [not_configured(vault, ", ".join(names)) for vault, names in absent.items()]
        return bool(absent)

    def _read(self, point: Point, source: SourceEntry, called: str) -> None:
        with self._reading(point, source, called), self._reporter.task(called) as task:
            feed(self._vaults[source.vault], source, discard, task)

    @contextmanager
    def _reading(self, point: Point, source: SourceEntry, called: str) -> Iterator[list[str]]:
        """Collect the findings of one archive, and track whether it could be read."""
        messages: list[str] = []
        try:
            yield messages
        except DrkitError as error:
            if error.unreadable:
                self._intact[source.vault, source.archive] = False
                if isinstance(error, VerificationFailed | NoSuchPoint):
                    coverage.update_log(self._config.cluster.name, point, source.vault, coverage.DAMAGED)
            with self._past(called) if error.unreadable else self.findings.looking_at(called):
                raise
        else:
            self._intact[source.vault, source.archive] = True
            self.findings.items.append(Finding(called, tuple(messages)))

    def restored(self, recovery_set: RecoverySet, api: Api | None = None) -> None:
        """Restore every source into a scratch server and compare the contents with the archives.

        If ``api`` is given, manifests are applied to that cluster as a dry run.
        """
        chosen = [choice for choice in recovery_set.chosen if self._from_vault in {"", choice.source.vault}]
        points = {choice.point.id: choice.point for choice in chosen}
        descriptors = {point.id: self._descriptor(point, out_of_the_vault=True) for point in points.values()}
        used: dict[str, list[SourceEntry]] = {}
        for choice in sorted(chosen, key=lambda choice: choice.source.kind == "database"):
            descriptor = descriptors[choice.point.id]
            if descriptor is not None and (copy := self._restore(choice, descriptor, api)):
                used.setdefault(choice.point.id, []).append(copy)
        for point in points.values():
            unconfigured = self._out_of_reach(choice.source for choice in chosen if choice.point.id == point.id)
            if not unconfigured and len(self.findings.wrong) == self._excused and point.id in used:
                self._record(point, RESTORED, used[point.id], point.vaults)

    def _restore(self, choice: Chosen, descriptor: Descriptor, api: Api | None) -> SourceEntry | None:
        """Restore the first copy of a source that can be read, as ``drkit restore`` would, and return that copy."""
        copies = (
            copy for copy in descriptor.sources if copy.name == choice.source.name and copy.vault in self._checked
        )
        before = len(self.findings.wrong)
        for copy in choice.point.usable(copies):
            damaged_copies, label = len(self.findings.wrong) - before, descriptor.called(copy)
            with (
                self._scratch_server(copy, descriptor) as scratch,
                self._reading(choice.point, copy, label) as messages,
                self._reporter.task(f"{'opening' if scratch is None else 'restoring'} {label}") as task,
            ):
                if scratch is None:
                    messages.extend(self._look_inside(copy, api, task))
                else:
                    messages.extend(deep.restore(self._vaults[copy.vault], copy, scratch, task))
            if self._intact.get((copy.vault, copy.archive)) is not False:
                self._excused += damaged_copies
                return copy
        return None

    def _scratch_server(self, source: SourceEntry, descriptor: Descriptor) -> AbstractContextManager[Scratch | None]:
        """Start a server for this source alone, if it needs one: a dump can take its server over."""
        postgresql = self._config.postgresql
        if "dump_format" in source.details:  # k3s's own datastore may be a database too
            major = _major(source)
        elif roles.is_script(source):
            majors = [_major(dump) for dump in roles.databases_of(source, descriptor.sources)]
            major = max(majors or programs.servers(postgresql.bin_dirs), default=roles.DEFAULT_MAJOR)
        else:
            return nullcontext()
        return choose.server(major, postgresql, self._config.staging, self._reporter)

    def _look_inside(self, source: SourceEntry, api: Api | None, task: Task) -> Sequence[str]:
        vault = self._vaults[source.vault]
        report = inside.look(vault, source, api)
        if report is None:
            feed(vault, source, discard, task)
            return ()
        for note in report.notes:
            self._reporter.note(note)
        return report.wrong

    def _record(self, point: Point, level: str, taken: Iterable[SourceEntry], vaults: Iterable[str]) -> None:
        """Store a signed record in each vault that these sources of the point were verified."""
        signer = signing.existing_signer(self._config)
        if signer is None:
            self._reporter.note("not recorded in the vault: the signing key is not on this machine")
            return
        at = self._clock.now()
        record = point.verification(to_text(at), level, taken)
        if not point.may_note(record):
            self._reporter.note(
                f"not recorded in the vault: {point.id} is partly pruned, and retention would expect all of it"
            )
            return
        part = names.routine_read(at) if level == READ else names.verification(at)
        name = names.ArchiveName(names.slug(self._config.cluster.name), point.id, part)
        comment = encode_verification(point.id, record, signer)
        report = json.dumps({**asdict(record), "looked_at": [item.what for item in self.findings.items]})
        for vault in vaults:
            try:
                with MemoryStream(report.encode()) as stream:
                    self._vaults[vault].store(str(name), stream, file_name="verification.json", comment=comment)
            except DrkitError as error:
                self._reporter.warn(
                    f"vault {vault}: could not record that {point.id} was verified: {error.message}"
                )


def _major(source: SourceEntry) -> int:
    return int(str(source.details["versions"]["postgresql"]).partition(".")[0])
