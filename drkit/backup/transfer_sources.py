"""The first phase of a backup: transfer the linked sources in parallel, without the lock of any vault.

A linked source, such as a volume, is stored by its own node in a repository beside the vault. Each transfer ends with
an ordinary source that takes its place in the rest of the backup: a ``TransferredSource``, whose content names the new
archive, or an ``UnavailableSource``, which reports the error. ``moments.py`` has some of them read once more.
"""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from concurrent.futures import Future, wait
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import cache, partial

from drkit.backup.linked_repositories import ensure_linked_repository
from drkit.backup.source_retries import source_backoff
from drkit.backup.vault_space import VaultSpace
from drkit.common import process, stall_timer
from drkit.common.clock import Clock
from drkit.common.errors import DrkitError, NoRepository, SourceFailed, SourceInterrupted, VaultConnectionLost
from drkit.common.isolated_work import run_isolated
from drkit.common.phases import Phase
from drkit.common.progress import Reporter, Task
from drkit.common.retries import INTERRUPTION, Backoff, retry
from drkit.common.stall_timer import StallTimer
from drkit.common.waiting import poll
from drkit.sources.interfaces.linked_source import LinkedSource, Transfer, TransferCall, TransferredSource
from drkit.sources.interfaces.source import DispensableSource, Source, UnavailableSource
from drkit.vault.connection_budget import OPEN_SLOTS
from drkit.vault.local_state import acquire_vault_lock, missing_repository_error, written_repositories
from drkit.vault.points.catalog import build_catalog, list_vault
from drkit.vault.points.model import Point
from drkit.vault.site import Site

_TRANSFERS_PER_MACHINE = 2
"""How many transfers one node runs at once. With two, small sources need not wait for a large one."""
_LOOKUPS = 16
"""How many sources look for their machine at once. Hundreds of requests at once would slow a small API server."""
_SHUTDOWN_CHECK_SECONDS = 0.5
_STABLE_SECONDS = 600.0
"""An attempt that lasts this long counts as progress, so the retries after its interruption start from the first."""


@contextmanager
def start_transfers(site: Site, sources: Sequence[Source], clock: Clock, reporter: Reporter) -> Iterator[Transfers]:
    """Transfer the linked sources during the block. A signal or an error in the block interrupts them."""
    linked = [source for source in sources if isinstance(source, LinkedSource)]
    phase = Phase(reporter, "backing up the volumes", sum(len(source.vaults) for source in linked))
    transfers = Transfers(site, linked, clock, reporter)

    vaults = dict.fromkeys(vault for source in linked for vault in source.vaults)
    repository_names: dict[str, dict[str, str]] = {}
    for vault in vaults:
        in_vault = [source for source in linked if vault in source.vaults]
        repository_names[vault] = transfers.register_repositories(vault, in_vault)

    with phase, process.thread_pool(max(1, len(linked)), "transfer") as pool:
        for source in linked:
            usable_vaults = [vault for vault in source.vaults if repository_names[vault]]
            repositories = {vault: repository_names[vault][source.name] for vault in usable_vaults}
            transfers.futures.append(pool.submit(transfers.store, source, repositories, phase))

        yield transfers


class Transfers:
    """The running transfers of one backup. Each source has a thread, in which it waits for its turn.

    Hundreds of sources may be waiting. So a source gets its lock, its stall timer and its step only with its turn.
    """

    def __init__(self, site: Site, sources: Sequence[Source], clock: Clock, reporter: Reporter) -> None:
        self._site = site
        self._sources = sources
        self._clock = clock
        self._reporter = reporter

        self._space = VaultSpace(site.config)

        self.futures: list[Future[None]] = []
        self._results: dict[tuple[str, str], Source] = {}

        self._points: dict[str, Sequence[Point]] = {}

        self._lookups = threading.Semaphore(_LOOKUPS)
        self._turns = threading.Semaphore(len(OPEN_SLOTS))
        self._turns_by_machine: dict[str, threading.Semaphore] = defaultdict(
            lambda: threading.Semaphore(_TRANSFERS_PER_MACHINE)
        )

    def wait(self, seconds: float | None) -> bool:
        """Return whether all transfers have ended within this time. None waits without a limit."""
        done, running = wait(self.futures, seconds)
        for future in done:
            future.result()  # raises an unexpected error of the thread

        return not running

    def results(self) -> Mapping[tuple[str, str], Source]:
        """Return the source that stands for each transfer that has ended so far, by ``(source name, vault)``."""
        return self._results.copy()

    def register_repositories(self, vault: str, sources: Sequence[Source]) -> dict[str, str]:
        """Record the name of each source's repository beside a vault, and return these names by source name.

        If the vault cannot be used, the result is empty, and the transfers of these sources to it count as failed.
        """
        try:
            repositories = self._derive_names(vault, sources)
        except DrkitError as error:
            for source in sources:
                self._results[source.name, vault] = _failed(source, error)
            return {}

        # No point names a repository whose first transfer was interrupted. Pruning and key rotation find it here.
        record = written_repositories(self._site.vaults[vault], self._site.slug)
        before = record.read()
        after = before | {repository: name for name, repository in repositories.items()}
        if after != before:
            record.write(after)

        return repositories

    def _derive_names(self, vault_name: str, sources: Sequence[Source]) -> dict[str, str]:
        """Ask the vault for the names. That needs its repository, which the first backup creates here."""
        vault = self._site.vaults[vault_name]

        def derive() -> dict[str, str]:
            return {source.name: vault.linked_name(self._site.slug, source.name) for source in sources}

        try:
            return derive()
        except NoRepository:
            with self._site.lock_vaults([vault_name], "drkit backup", self._reporter):
                if vault.create():  # raises if this machine has used the vault before, so a loss is not hidden
                    self._reporter.note(f"vault {vault_name}: created the repository")
            return derive()

    def store(self, source: Source, repositories: Mapping[str, str], phase: Phase) -> None:
        """Transfer a source to its repositories, one after the other. ``repositories`` has their names by vault."""
        for vault, repository in repositories.items():
            self._results[source.name, vault] = self._store_in(source, vault, repository, phase)

    def running(self) -> set[str]:
        """Return the names of the sources that have a transfer which has not ended."""
        return {
            source.name
            for source in self._sources
            if any((source.name, vault) not in self._results for vault in source.vaults)
        }

    def transferred(self, running: Collection[str]) -> dict[str, Transfer]:
        """Return the result of each source that is stored in some vault, except for those in ``running``."""
        return {
            source.name: transfer
            for source in self._sources
            if source.name not in running
            for transfer in self._transfers_of(source).values()
        }

    def catch_up(self, sources: Sequence[Source]) -> None:
        """Transfer what has changed in sources that are ``transferred``. Those with rows go before the others."""
        stored = {source.name: self._transfers_of(source) for source in sources}
        with_rows = {name for name, transfers in stored.items() if any(item.has_rows for item in transfers.values())}
        first = [source for source in sources if source.name in with_rows]
        second = [source for source in sources if source.name not in with_rows]

        def store_again(source: Source) -> None:
            repositories = {vault: transfer.archive.repository for vault, transfer in stored[source.name].items()}
            self.store(source, repositories, phase)

        phase = Phase(self._reporter, "catching up with the volumes", sum(map(len, stored.values())))
        with phase, process.thread_pool(max(1, len(sources)), "transfer") as pool:
            for wave in (first, second):
                list(pool.map(store_again, wave))

    def add_gap(self, name: str, gap: str, text: str) -> None:
        """Record what a transferred source does not cover, in each of its vaults."""
        for (source, vault), result in self.results().items():
            if source == name and isinstance(result, TransferredSource):
                self._results[source, vault] = replace(result, transfer=result.transfer.with_gap(gap, text))

    def fail(self, names: Collection[str], error: DrkitError) -> None:
        """Let these sources fail wherever they are stored so far."""
        for source in self._sources:
            if source.name in names:
                self._results |= {(source.name, vault): _failed(source, error) for vault in self._transfers_of(source)}

    def _transfers_of(self, source: Source) -> dict[str, Transfer]:
        """Return the successful transfers of a source, by vault."""
        results = {vault: self._results.get((source.name, vault)) for vault in source.vaults}
        return {vault: result.transfer for vault, result in results.items() if isinstance(result, TransferredSource)}

    def _store_in(self, source: Source, vault: str, repository: str, phase: Phase) -> Source:
        started = self._clock.now()
        step = partial(phase.step, _label(source, vault), f"send {source.name} to vault {vault}")
        try:
            with ExitStack() as stack:
                begin_step = cache(lambda: stack.enter_context(step()))  # one step has all attempts
                transfer = self._transfer_with_retries(source, vault, repository, begin_step)
                begin_step().update(transfer.size)
        except DrkitError as error:
            return _failed(source, error)

        if earlier := self._transfers_of(source).get(vault):
            transfer = earlier.continued_by(transfer)

        return TransferredSource(
            name=source.name,
            kind=source.kind,
            vaults=source.vaults,
            transfer=transfer,
            started=started,
            ended=self._clock.now(),
        )

    def _transfer_with_retries(
        self, source: Source, vault: str, repository: str, begin_step: Callable[[], Task]
    ) -> Transfer:
        """Transfer a source. Each attempt continues the previous one, so a long transfer survives many outages."""
        was_interrupted = False
        stable_attempts = 0

        def attempt() -> Transfer:
            nonlocal was_interrupted, stable_attempts
            started = self._clock.monotonic()

            try:
                with self._wait_for_turn(self._find_machine(source, begin_step)):
                    return self._transfer(source, vault, repository, begin_step())
            except (SourceInterrupted, VaultConnectionLost):
                was_interrupted = True
                if self._clock.monotonic() - started > _STABLE_SECONDS:
                    stable_attempts += 1
                raise

        def backoff_for(error: DrkitError) -> Backoff | None:
            # Transient errors after an interruption count as a part of it.
            if was_interrupted and error.transient:
                return INTERRUPTION
            return source_backoff(error)

        def note(message: str) -> None:
            self._reporter.note(f"{source.name}: {message}")

        return retry(attempt, backoff_for, report=note, progress=lambda: stable_attempts)

    def _transfer(self, source: Source, vault: str, repository_name: str, task: Task) -> Transfer:
        assert isinstance(source, LinkedSource)  # noqa: S101 - start_transfers selects them

        config = self._site.config
        repository = self._site.vaults[vault].linked(repository_name)
        call = TransferCall(
            config=config,
            clock=self._clock,
            task=task,
            repository=repository,
            repository_name=repository_name,
            create_repository=partial(self._create_repository, vault, repository_name),
            reserve_space=partial(self._space.reserve, vault),
        )

        with acquire_vault_lock(repository, _label(source, vault), self._site.lock_wait, self._reporter):
            return run_isolated(StallTimer(config.stall_timeout), partial(source.transfer, call))

    def _find_machine(self, source: Source, begin_step: Callable[[], Task]) -> str:
        assert isinstance(source, LinkedSource)  # noqa: S101 - start_transfers selects them

        try:
            with _acquired(self._lookups):
                return run_isolated(StallTimer(self._site.config.stall_timeout), source.machine)
        except DrkitError:
            begin_step()  # so that the phase reports the failure
            raise

    @contextmanager
    def _wait_for_turn(self, machine: str) -> Iterator[None]:
        """Hold a turn on a machine, and one of all turns."""
        # In this order, a transfer that waits for its machine holds no turn that another machine could use.
        with _acquired(self._turns_by_machine[machine]), _acquired(self._turns):
            yield

    def _create_repository(self, vault_name: str, repository: str) -> None:
        """Create a linked repository unless it exists, but only beside an existing vault that does not need it."""
        vault = self._site.vaults[vault_name]

        # A disk of this machine may be unmounted during a long backup, so it is listed each time.
        is_local = not self._site.config.vaults[vault_name].url.startswith("ssh://")
        if is_local or vault_name not in self._points:
            try:
                listing = list_vault(self._site.slug, vault)
            except NoRepository as error:
                raise missing_repository_error(vault, error) from error

            if vault_name not in self._points:
                self._points[vault_name] = build_catalog(self._site.slug, [listing], self._site.verifier).points

        ensure_linked_repository(self._site, vault_name, repository, self._points[vault_name])


@contextmanager
def _acquired(semaphore: threading.Semaphore) -> Iterator[None]:
    """Hold a semaphore. The wait for it does not count as a stall, and polls so that a shutdown can end it."""
    with stall_timer.own_deadline():
        poll(partial(semaphore.acquire, timeout=_SHUTDOWN_CHECK_SECONDS), seconds=float("inf"), interval=0)

    try:
        yield
    finally:
        semaphore.release()


def _label(source: Source, vault: str) -> str:
    if len(source.vaults) > 1:
        return f"transferring {source.name} to vault {vault}"
    return f"transferring {source.name}"


@dataclass(frozen=True, kw_only=True)
class _FailedTransfer(UnavailableSource):
    """Stands for a linked source whose transfer has failed, perhaps because it was deleted meanwhile."""

    source: Source

    def reason_to_omit(self) -> str:
        return self.source.reason_to_omit() if isinstance(self.source, DispensableSource) else ""


def _failed(source: Source, error: DrkitError) -> Source:
    """Return a source that reports the error as ``SourceFailed``: its own repository has failed, not the vault."""
    failure = SourceFailed(error.message, error.hint, transient=error.transient)
    return _FailedTransfer(source.name, failure, source.vaults, source=source)
