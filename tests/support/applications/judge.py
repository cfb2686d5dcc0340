"""A user of an application, who remembers what it has acknowledged."""

from __future__ import annotations

import threading
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field

from tests.support.applications.application import Application, Endpoint

_WRITE_PAUSE_SECONDS = 0.2


@dataclass
class Judge:
    """Compares an application's answers with ``acknowledged``. To expect an earlier state, shorten that list."""

    application: Application
    acknowledged: list[str] = field(default_factory=list)
    _count_before_writes: int = 0

    def populate(self, endpoint: Endpoint, count: int = 5) -> None:
        """Set up a new instance, and store ``count`` texts."""
        self.application.set_up(endpoint)
        for _ in range(count):
            self.write(endpoint)

        self.assert_complete(endpoint)

    def write(self, endpoint: Endpoint) -> None:
        text = f"Grüße 😀 it's \\N {uuid.uuid4().hex}"
        self.application.write(endpoint, text)
        self.acknowledged.append(text)

    @contextmanager
    def writing(self, endpoint: Endpoint) -> Iterator[None]:
        """Store one text after the other during the block. Each write must succeed."""
        self._count_before_writes = len(self.acknowledged)
        has_ended = threading.Event()

        def keep_writing() -> None:
            while not has_ended.wait(_WRITE_PAUSE_SECONDS):
                self.write(endpoint)

        with ThreadPoolExecutor(1) as pool:
            writer = pool.submit(keep_writing)
            try:
                yield
            finally:
                has_ended.set()
            writer.result()

        assert len(self.acknowledged) > self._count_before_writes

    def accept_state_during_writes(self, endpoint: Endpoint) -> None:
        """Expect the state of one moment of ``writing``: all texts up to some write, and none of the later ones."""
        count = len(self.application.read(endpoint))
        assert count >= self._count_before_writes, f"{self.application.name} has only {count} texts"
        del self.acknowledged[count:]

    def assert_complete(self, endpoint: Endpoint) -> None:
        """Assert that the application has each acknowledged text once, and no other."""
        found = sorted(self.application.read(endpoint))
        expected = sorted(self.acknowledged)
        assert found == expected, f"{self.application.name} has {found} instead of {expected}"

    def assert_works(self, endpoint: Endpoint) -> None:
        """Assert that the data is complete, and that a new write succeeds. That needs sequences and privileges too."""
        self.assert_complete(endpoint)
        self.write(endpoint)
        self.assert_complete(endpoint)
