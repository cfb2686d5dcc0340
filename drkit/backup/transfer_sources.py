"""The first phase of a backup: transfer the linked sources in parallel, without the lock of any vault."""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import Future, wait
from contextlib import contextmanager
from functools import partial

from drkit.backup.linked_repositories import written_repositories
from drkit.backup.source_retries import source_backoff
from drkit.common import process, watchdog
from drkit.common.clock import Clock
from drkit.common.errors import DrkitError, NoRepository, SourceFailed, SourceInterrupted, VaultConnectionLost
from drkit.common.isolated_work import run_isolated
from drkit.common.progress import Reporter, Task
from drkit.common.retries import (
    INTERRUPTION,
    Backoff,
    retry,
)
from drkit.common.waiting import poll
from drkit.common.watchdog import Watchdog
from drkit.interfaces.linked_source import PARALLEL_TRANSFERS, LinkedSource, Transfer, TransferCall, TransferredSource
from drkit.interfaces.source import Source, UnavailableSource
from drkit.vault.local_state import acquire_vault_lock, missing_repository_error
from drkit.vault.site import Site

_TRANSFERS_PER_MACHINE = 2
"""The second one keeps small sources from waiting for a large one."""
_STABLE_SECONDS = 600.0
"""An attempt that lasts this long starts the retries again."""


class Transfers:
    """The running transfers of one backup."""

    def __init__(self, site: Site, clock: Clock, reporter: Reporter) -> None:
        self._site = site
        self._clock = clock
        self._reporter = reporter
        self.futures: list[Future[None]] = []
        self._results: dict[tuple[str, str], Source] = {}
        self._turns = threading.Semaphore(PARALLEL_TRANSFERS)
        self._machines = defaultdict[str, threading.Semaphore](lambda: threading.Semaphore(_TRANSFERS_PER_MACHINE))

    def wait(self, seconds: float | None) -> bool:
        """Return whether all transfers have ended within this time."""
        done, running = wait(self.futures, seconds)
        for future in done:
            future.result()
        return not running

    def results(self) -> Mapping[tuple[str, str], Source]:
        """Return what stands for each copy that was stored or has failed so far, by source and vault."""
        return self._results.copy()

    def name_repositories(self, vault: str, sources: Sequence[Source]) -> dict[str, str]:
        """Return the repository of each source beside a vault, which is created if needed. Nothing if it fails."""
        site = self._site
        names = [source.name for source in sources]
        try:
            try:
                repositories = {name: site.vaults[vault].linked_name(site.slug, name) for name in names}
            except NoRepository:
                with site.lock_vaults([vault], "drkit backup", self._reporter):
                    if site.vaults[vault].create():
                        self._reporter.note(f"vault {vault}: created the repository")
                repositories = {name: site.vaults[vault].linked_name(site.slug, name) for name in names}
        except DrkitError as error:
            self._results |= {(source.name, vault): _failed(source, error) for source in sources}
            return {}
        record = written_repositories(site.vaults[vault], site.slug)
        if (known := record.read()) != (updated := known | {name: source for source, name in repositories.items()}):
            record.write(updated)
        return repositories

    def store(self, source: Source, repositories: Mapping[str, str]) -> None:
        """Transfer a source to its repositories, by vault, one after the other."""
        for vault, repository in repositories.items():
            started = self._clock.now()
            try:
                with self._reporter.task(_label(source, vault)) as task:
                    transfer = self._transfer_with_retries(source, vault, repository, task)
            except DrkitError as error:
                self._results[source.name, vault] = _failed(source, error)
            else:
                self._results[source.name, vault] = TransferredSource(
                    name=source.name,
                    kind=source.kind,
                    vaults=source.vaults,
                    transfer=transfer,
                    started=started,
                    ended=self._clock.now(),
                )

    def _transfer_with_retries(self, source: Source, vault: str, repository: str, task: Task) -> Transfer:
        was_interrupted = False
        stable_attempts = 0

        def attempt() -> Transfer:
            nonlocal was_interrupted, stable_attempts
            started = self._clock.monotonic()
            try:
                return self._transfer(source, vault, repository, task)
            except (SourceInterrupted, VaultConnectionLost):
                was_interrupted = True
                if self._clock.monotonic() - started > _STABLE_SECONDS:
                    stable_attempts += 1
                raise

        def backoff_for(error: DrkitError) -> Backoff | None:
            return INTERRUPTION if was_interrupted and error.transient else source_backoff(error)

        def note(message: str) -> None:
            self._reporter.note(f"{source.name}: {message}")

        return retry(attempt, backoff_for, report=note, progress=lambda: stable_attempts)

    def _transfer(self, source: Source, vault: str, name: str, task: Task) -> Transfer:
        assert isinstance(source, LinkedSource)  # noqa: S101 - start_transfers selects them
        config = self._site.config
        repository = self._site.vaults[vault].linked(name)
        with acquire_vault_lock(repository, _label(source, vault), config.vaults[vault].lock_wait, self._reporter):
            call = TransferCall(
                config=config,
                clock=self._clock,
                task=task,
                repository=repository,
                repository_name=name,
                wait_for_turn=self._wait_for_turn,
                create_repository=partial(self._create_repository, vault, name),
            )
            return run_isolated(Watchdog(config.stall_timeout), partial(source.transfer, call))

    @contextmanager
    def _wait_for_turn(self, machine: str) -> Iterator[None]:
        with _acquired(self._machines[machine]), _acquired(self._turns):
            yield

    def _create_repository(self, name: str, repository: str) -> None:
        vault = self._site.vaults[name]
        try:
            vault.archives()  # without the vault, its disk may not be mounted
        except NoRepository as error:
            raise missing_repository_error(vault, error) from error
        vault.linked(repository).create()


@contextmanager
def start_transfers(site: Site, sources: Sequence[Source], clock: Clock, reporter: Reporter) -> Iterator[Transfers]:
    """Transfer the linked sources during the block. A signal or an error in the block interrupts them."""
    linked = [source for source in sources if isinstance(source, LinkedSource)]
    transfers = Transfers(site, clock, reporter)
    names = {
        vault: transfers.name_repositories(vault, [source for source in linked if vault in source.vaults])
        for vault in dict.fromkeys(vault for source in linked for vault in source.vaults)
    }
    with process.thread_pool(max(1, len(linked)), "transfer") as pool:
        for source in linked:
            repositories = {vault: names[vault][source.name] for vault in source.vaults if names[vault]}
            transfers.futures.append(pool.submit(transfers.store, source, repositories))
        yield transfers


@contextmanager
def _acquired(semaphore: threading.Semaphore) -> Iterator[None]:
    with watchdog.own_deadline():
        poll(partial(semaphore.acquire, blocking=False), seconds=float("inf"), interval=0.1)
    try:
        yield
    finally:
        semaphore.release()


def _label(source: Source, vault: str) -> str:
    return f"transferring {source.name}" + (f" to vault {vault}" if len(source.vaults) > 1 else "")


def _failed(source: Source, error: DrkitError) -> Source:
    """Return a source that reports the error. The failure of its own repository is not one of the vault."""
    failure = SourceFailed(error.message, error.hint, transient=error.transient)
    return UnavailableSource(source.name, failure, source.vaults)
