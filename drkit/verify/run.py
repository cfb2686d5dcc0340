"""The steps of a verification. Everything found wrong is collected: one damaged archive must not hide another."""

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
    """One thing that was looked at, and what is wrong with it; an empty ``wrong`` means it is as sealed."""

    what: str
    wrong: tuple[str, ...] = ()


@dataclass
class Findings:
    """All that was looked at."""

    items: list[Finding] = field(default_factory=list)

    @property
    def wrong(self) -> list[str]:
        """Everything that is not as it should be."""
        return [f"{item.what}: {text}" for item in self.items for text in item.wrong]

    @contextmanager
    def looking_at(self, what: str) -> Iterator[list[str]]:
        """One thing that is looked at in the body, which adds to the list what is wrong.

        Damage is kept and the verification goes on. What keeps it from looking at all, such as a vault that does not
        answer or a missing program, ends it: it says nothing about what was backed up.
        """
        wrong: list[str] = []
        try:
            yield wrong
        except (VerificationFailed, RestoreFailed, NoSuchPoint, WrongKey) as error:
            wrong.append(error.message)
        self.items.append(Finding(what, tuple(wrong)))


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
        """Why vaults could not be looked at, where others could."""
        self._excused = 0
        """How much of what is wrong keeps no point from being restored whole."""
        self._descriptors: dict[str, Descriptor | None] = {}
        self._from_vault = from_vault
        self._checked = [from_vault] if from_vault else list(vaults)
        self._intact: dict[tuple[str, str], bool] = {}
        """The outcome for each vault and archive that this run has read."""
        self._suspect: set[str] = set()
        """Vaults that get no routine records: a write can destroy what is needed to repair them."""

    def everything(self, catalogue: Catalogue) -> None:
        """Signatures of all points, the ids of all archives that they pin, and ``borg check`` of all vaults.

        Args:
            catalogue: as ``vanished.judged`` gives it: what retention removed is no damage.

        Raises:
            NoSuchPoint: nothing is wrong, for there is no point.
        """
        problems = catalogue.problems
        if self._from_vault:
            alone = {self._from_vault: self._vaults[self._from_vault]}
            problems = catalogues.read(self._config.cluster.name, alone, self._verifier).problems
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
            raise NoSuchPoint("there is no recovery point that could be verified", "make one: drkit backup")

    def _see_vanished(self, listed: Sequence[Point]) -> None:
        """What only this machine remembers, or another vault: whole points, descriptors, notes of verifications.

        Where a point has lost archives of sources in a vault, that was told, and its descriptor there went with them.
        """
        cluster = names.slug(self._config.cluster.name)
        # Read before the vaults are: a backup that ends meanwhile is remembered, and not in the listing yet.
        known = pins.read_all(self._vaults, cluster)
        listings = catalogues.ask(cluster, self._vaults).listings
        looked = vanished.look(cluster, listings, known, self._config.retention, self._verifier)
        known_of = {point.id for point in listed}
        told = {(point.id, vault) for point in listed for _, vault in point.lost}
        for vault, found in looked.items():
            whole = sorted({each.point for each in found.vanished if each.point not in known_of})
            parts = [each for each in found.vanished if each.point in known_of and (each.point, vault) not in told]
            if found.vanished:
                self._suspect.add(vault)
            if (whole or parts) and vault in self._checked:
                with self.findings.looking_at(f"what this machine remembers of vault {vault}") as wrong:
                    wrong.extend(f"recovery point {point} is gone, and no retention removed it" for point in whole)
                    wrong.extend(f"{each.archive} of recovery point {each.point} {each.what}" for each in parts)
                self._excused += len(whole) + len(parts)

    @contextmanager
    def _past(self, what: str) -> Iterator[list[str]]:
        """Something of one vault that is looked at; what keeps it from being so is kept where there are more vaults."""
        try:
            with self.findings.looking_at(what) as wrong:
                yield wrong
        except DrkitError as error:
            if len(self._vaults) == 1:
                raise
            if error.message not in {each.message for each in self.unreached}:
                self._reporter.warn(f"{what}: {error.message}")
                self.unreached.append(error)

    def _descriptor(self, point: Point, *, out_of_the_vault: bool = False) -> Descriptor | None:
        """The point's descriptor, where its signature is right; and whether the archives that it pins are there.

        An archive that is gone in one vault and there in another is found wrong, and keeps nothing from being read. One
        that went with its whole part, as retention has it, is not wrong.

        Args:
            point: whose.
            out_of_the_vault: whether to see that each vault gives it, where no ``borg check`` does.
        """
        if point.id in self._descriptors:
            return self._descriptors[point.id]
        lost = sorted(copy for copy in point.lost if copy[1] in self._checked)
        with self.findings.looking_at(f"point {point.id}") as wrong:
            wrong.extend(
                f"the archive of {source} in vault {vault} is gone or is not the one that was sealed"
                for source, vault in lost
            )
            wrong.extend(self._unreadable(point, self._checked) if out_of_the_vault else ())
            self._descriptors[point.id] = catalogues.open_descriptor(point, self._vaults, self._verifier)
        if {source for source, _ in lost}.intersection(point.missing):
            self._descriptors[point.id] = None
        else:
            self._excused += len(lost)
        return self._descriptors.setdefault(point.id)

    def _unreadable(self, point: Point, vaults: Iterable[str]) -> Iterator[str]:
        """Why other machines would not have the descriptor: this one may know it by heart."""
        name = str(names.ArchiveName(names.slug(point.summary.cluster), point.id, names.DESCRIPTOR))
        for vault in sorted(point.vaults.keys() & vaults):
            try:
                decode(catalogues.read_small(self._vaults[vault], name), self._verifier, point.summary.sha256)
            except (VerificationFailed, NoSuchPoint, WrongKey) as error:
                coverage.update_log(self._config.cluster.name, point, vault, coverage.DAMAGED)
                yield f"its descriptor in vault {vault}: {error.message}"

    def checksums(self, point: Point) -> None:
        """Signature and archive ids of one point, and every byte of its archives against its SHA-256."""
        descriptor = self._descriptor(point, out_of_the_vault=True)
        there = {(copy.name, copy.vault) for copy in point.copies if copy.vault in self._checked}
        if descriptor is not None:
            for source in descriptor.sources:
                if (source.name, source.vault) in there:
                    self._read(point, source, descriptor.called(source))
        intact = [copy for copy in point.copies if self._intact.get((copy.vault, copy.archive))]
        if not self._out_of_reach(point.sources) and len(self.findings.wrong) == self._excused and intact:
            self._record(point, CHECKSUMS, intact, point.vaults)
            for vault in self._checked:
                self._log_if_intact(point, vault)

    def read_due(self, catalogue: Catalogue) -> dict[str, coverage.Coverage]:
        """Read the archives whose turn it is, and return the coverage of each vault that answers."""
        cluster, now = self._config.cluster.name, self._clock.now()
        silent = {vault for point in catalogue.points for vault in point.silent}
        if not catalogue.problems:
            coverage.prune_log(cluster, catalogue.points)
        covered = {}
        for vault in (name for name in self._checked if name not in silent):
            period = self._config.vaults[vault].read_every
            reads = coverage.last_reads(catalogue.points, vault, coverage.load_log(cluster), now)
            unreached = len(self.unreached)
            for point in coverage.choose(reads, now, period - coverage.lead_time(self._config.schedule)):
                self._read_part(point, vault)
                if len(self.unreached) > unreached:
                    break
            reads = coverage.last_reads(catalogue.points, vault, coverage.load_log(cluster), self._clock.now())
            covered[vault] = coverage.measure(reads, now, period)
        return covered

    def _read_part(self, point: Point, vault: str) -> None:
        """Read a point's descriptor and archives in one vault, except those that this run has just restored."""
        unread = {copy.archive for copy in point.part(vault) if (vault, copy.archive) not in self._intact}
        sources: Sequence[SourceEntry] = ()
        with self._past(f"descriptor of {point.id} in vault {vault}") as wrong:
            wrong.extend(self._unreadable(point, [vault]))
            sources = catalogues.open_descriptor(point, self._vaults, self._verifier).sources
        for source in sources:
            if source.vault == vault and source.archive in unread:
                self._read(point, source, f"{source.name} of {point.id} in vault {vault}")
        if not wrong and self._log_if_intact(point, vault) and unread and vault not in self._suspect:
            self._record(point, READ, point.part(vault), point.vaults.keys() & {vault})

    def _log_if_intact(self, point: Point, vault: str) -> bool:
        intact = all(self._intact.get((vault, copy.archive)) for copy in point.part(vault))
        if intact:
            coverage.update_log(self._config.cluster.name, point, vault, to_text(self._clock.now()))
        return intact

    def _out_of_reach(self, sources: Iterable[SourceEntry]) -> bool:
        """Whether some are in vaults alone that the configuration does not name; which is kept for the end."""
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
        wrong: list[str] = []
        try:
            yield wrong
        except DrkitError as error:
            if error.unreadable:
                self._intact[source.vault, source.archive] = False
                if isinstance(error, VerificationFailed | NoSuchPoint):
                    coverage.update_log(self._config.cluster.name, point, source.vault, coverage.DAMAGED)
            with self._past(called) if error.unreadable else self.findings.looking_at(called):
                raise
        else:
            self._intact[source.vault, source.archive] = True
            self.findings.items.append(Finding(called, tuple(wrong)))

    def restored(self, recovery_set: RecoverySet, api: Api | None = None) -> None:
        """Restore every source of a recovery set into scratch and compare the contents with the archives.

        Args:
            recovery_set: what to restore.
            api: a cluster on which manifests are tried as a dry run.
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
            out_of_reach = self._out_of_reach(choice.source for choice in chosen if choice.point.id == point.id)
            if not out_of_reach and len(self.findings.wrong) == self._excused and point.id in used:
                self._record(point, RESTORED, used[point.id], point.vaults)

    def _restore(self, choice: Chosen, descriptor: Descriptor, api: Api | None) -> SourceEntry | None:
        """Restore the first copy of a source that can be read, as ``drkit restore`` would, and return that copy."""
        copies = (
            copy for copy in descriptor.sources if copy.name == choice.source.name and copy.vault in self._checked
        )
        before = len(self.findings.wrong)
        for copy in choice.point.usable(copies):
            damaged_copies, called = len(self.findings.wrong) - before, descriptor.called(copy)
            with (
                self._scratch_server(copy, descriptor) as scratch,
                self._reading(choice.point, copy, called) as wrong,
                self._reporter.task(f"{'opening' if scratch is None else 'restoring'} {called}") as task,
            ):
                if scratch is None:
                    wrong.extend(self._look_inside(copy, api, task))
                else:
                    wrong.extend(deep.restore(self._vaults[copy.vault], copy, scratch, task))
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
        seen = inside.look(vault, source, api)
        if seen is None:
            feed(vault, source, discard, task)
            return ()
        for note in seen.notes:
            self._reporter.note(note)
        return seen.wrong

    def _record(self, point: Point, level: str, taken: Iterable[SourceEntry], vaults: Iterable[str]) -> None:
        """Seal into the vault, signed, that these sources of the point were verified, where whoever looks finds it."""
        signer = signing.existing_signer(self._config)
        if signer is None:
            self._reporter.note("not noted in the vault: the signing key is not on this machine")
            return
        at = self._clock.now()
        record = point.verification(to_text(at), level, taken)
        if not point.may_note(record):
            self._reporter.note(
                f"not noted in the vault: retention has removed a part of {point.id}, and would want it"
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
                    f"vault {vault}: it could not be noted that {point.id} was verified: {error.message}"
                )


def _major(source: SourceEntry) -> int:
    return int(str(source.details["versions"]["postgresql"]).partition(".")[0])
