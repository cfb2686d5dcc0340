"""Whether metrics can go where ``metrics:`` says; none are sent. Jobs do without them, so these are warnings."""

from __future__ import annotations

import os
from functools import partial
from typing import TYPE_CHECKING

from drkit.checks.result import Look, Seen
from drkit.setup.pages import ask

if TYPE_CHECKING:
    from pathlib import Path

    from drkit.config.model import Config


def looks(config: Config) -> list[Look]:
    """Return checks of the metrics destinations. They only warn, because jobs run without metrics."""
    checks = []
    if config.metrics.push is not None:
        checks.append(Look("metrics.push", partial(_gateway, config.metrics.push), warns=True))
    if config.metrics.textfile is not None:
        checks.append(Look("metrics.textfile", partial(_textfile, config.metrics.textfile), warns=True))
    return checks


def _gateway(url: str) -> Seen:
    """Query the readiness endpoint (https://github.com/prometheus/pushgateway#management-api)."""
    response = ask(f"{url.rstrip('/')}/-/ready")
    hint = "" if response.answers else "check that the Pushgateway is running and reachable from this machine"
    return Seen(f"{url}: {response.said}", warning=not response.answers, hint=hint)


def _textfile(path: Path) -> Seen:
    from drkit.observe.metrics import exposition  # noqa: PLC0415 - slow to import

    exposition.see_place(path)
    if not os.access(path.parent, os.W_OK):
        return Seen(f"{path.parent} is not writable", warning=True, hint="give this user write access")
    return Seen(f"{path} is writable")
