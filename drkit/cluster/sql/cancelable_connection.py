"""A connection whose statement ends when drkit shuts down. psycopg cancels only those of the main thread."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import psycopg

from drkit.common import process


class CancelableConnection(psycopg.Connection[tuple[Any, ...]]):
    """Cancels its statement on the PostgreSQL server when drkit shuts down, or gives up on work that has stalled.

    The statement could otherwise stay in the queue of a lock, and block other clients.
    """

    def wait(self, *args: Any, **kwargs: Any) -> Any:
        """Wait for the PostgreSQL server. psycopg calls this method for every statement."""
        with process.cancel_on_stop(self._cancel_statement):
            return super().wait(*args, **kwargs)

    def _cancel_statement(self) -> None:
        with suppress(psycopg.Error):
            self.cancel_safe()
