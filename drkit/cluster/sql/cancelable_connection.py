"""A connection whose statement ends when drkit shuts down. psycopg cancels only those of the main thread."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import psycopg

from drkit.common import process


class CancelableConnection(psycopg.Connection[tuple[Any, ...]]):
    """Cancels on the server, where a statement would otherwise stay in a lock's queue and block other clients."""

    def wait(self, *args: Any, **kwargs: Any) -> Any:
        with process.cancel_on_stop(self._cancel_statement):
            return super().wait(*args, **kwargs)

    def _cancel_statement(self) -> None:
        with suppress(psycopg.Error):
            self.cancel_safe()
