"""Whether the health endpoints answer now: what does not today says nothing after a restore."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from drkit.checks.result import Look, Seen
from drkit.setup.pages import ask

if TYPE_CHECKING:
    from drkit.config.model import Config


def looks(config: Config) -> list[Look]:
    """Return a check for each health URL. A URL that fails today cannot confirm a restore."""
    return [Look(f"health URL {health.url}", partial(_see, health.url), warns=True) for health in config.health]


def _see(url: str) -> Seen:
    response = ask(url)
    hint = "" if response.answers else "check the application, or correct the URL under health in drkit.yaml"
    return Seen(response.said, warning=not response.answers, hint=hint)
