"""A user of an application, who remembers what it has acknowledged."""

from __future__ import annotations

import uuid
from dataclasses import dataclass, field

from tests.support.applications.application import Application, Endpoint


@dataclass
class Judge:
    """Compares an application's answers with ``acknowledged``. To expect an earlier state, shorten that list."""

    application: Application
    acknowledged: list[str] = field(default_factory=list)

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
