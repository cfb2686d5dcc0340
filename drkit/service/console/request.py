"""``ConsoleRequest``: what the web process asks the worker for. Its fields are its arguments.

The console has two processes. The *web process* talks to browsers and has no keys. The *worker* has the keys, and reads
the vaults and the cluster. They exchange requests and results as JSON files: see ``mailbox.py``.
"""

from __future__ import annotations

import hashlib
from abc import abstractmethod
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, ClassVar, Generic, TypeVar, get_type_hints

from pydantic import ConfigDict, Field

from drkit.common.progress import Reporter
from drkit.common.values import Value
from drkit.config.model import Config
from drkit.vault.site import Site, open_site, read_own_config

R = TypeVar("R", bound=Value)
Name = Annotated[str, Field(max_length=4096)]
"""Text from the browser."""

_DIGEST_LENGTH = 32
_LOCK_SECONDS = 30.0
"""A page reports a locked vault, instead of waiting for the job that has locked it."""


@dataclass(frozen=True)
class ConsoleCall:
    """What the worker needs to answer a request.

    ``file`` is the configuration. It is read for each request, because it may have changed.
    """

    file: Path
    reporter: Reporter

    def config(self) -> Config:
        config, _ = read_own_config(self.file)
        return config

    def site(self) -> Site:
        """Return the configuration together with its vaults. Unlike ``config``, this needs their secrets."""
        return open_site(self.file, lock_wait=_LOCK_SECONDS, uses_records=True)


class ConsoleRequest(Value, Generic[R]):
    """A request with a result of type ``R``. The web process creates it, and only the worker calls ``answer``."""

    model_config = ConfigDict(extra="forbid")

    activity: ClassVar[str] = ""
    """What the page shows while it waits. Empty for a request that reads no vault."""
    max_age: ClassVar[float] = 60.0
    """The seconds after which a page requests a new answer."""

    @abstractmethod
    def answer(self, call: ConsoleCall) -> R:
        """Return the result, or raise ``DrkitError``. The result must have neither keys nor the user's data."""

    @property
    def file_name(self) -> str:
        """The name of the request's file and of its answer's: ``CLASS.DIGEST.json``. Equal requests share it."""
        digest = hashlib.sha256(self.model_dump_json().encode()).hexdigest()
        return f"{type(self).__name__}.{digest[:_DIGEST_LENGTH]}.json"

    @classmethod
    def result_type(cls) -> Any:
        """Return the class that ``R`` stands for, as the annotation of ``answer`` declares it."""
        return get_type_hints(cls.answer)["return"]
