"""The argument of the web process, which ``drkit web`` and the Helm chart write."""

from __future__ import annotations

import time
from pathlib import Path

from pydantic import Field

from drkit.common.values import Value

DEFAULT_PORT = 8470
"""The Helm chart uses it too."""


class ServerSettings(Value):
    """All that the web process knows of the configuration."""

    cluster: str
    directory: Path
    """The ``ConsoleDirectory`` that it shares with the worker."""
    port: int = DEFAULT_PORT
    """The port on the loopback address; 0 for any free one."""
    has_own_container: bool = False
    """Whether it runs in a container of the Helm chart that has no keys."""
    started: float = Field(default_factory=time.time)
    """When the process started, in Unix time. It adds this itself."""
