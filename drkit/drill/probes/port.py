"""The interface of probe clients, and the connections and errors that all of them share."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol


class Failed(Exception):
    """A failed probe request, with a short reason such as ``refused`` or ``503``."""

    def __init__(self, said: str) -> None:
        super().__init__(said)
        self.said = said


class OwnTrouble(Exception):
    """A fatal error that lies with the prober and not with a target."""


@dataclass(frozen=True)
class Reply:
    """The result of a successful request.

    Attributes:
        server: for SQL, the address of the server that responded.
        timeline: for SQL, the server's timeline if it is a primary.
    """

    server: str = ""
    timeline: int | None = None


ANSWERED = Reply()
"""The reply of all probes other than SQL."""


class Line(Protocol):
    """A connection that carries one request at a time. Any call may be canceled."""

    @property
    def in_doubt(self) -> bool:
        """Whether the last request may have taken effect although no response arrived."""
        ...

    @property
    def ended(self) -> bool:
        """Whether the peer has closed the connection or announced that it will."""
        ...

    async def ask(self, row: int | None) -> Reply:
        """Send one request and wait for the complete response.

        Args:
            row: the row number, if the probe writes.

        Raises:
            RequestFailed, OSError, EOFError: the response is wrong or incomplete.
        """
        ...

    def close(self) -> None:
        """Close the connection immediately."""
        ...


class Kind(Protocol):
    """A client for one probe's target."""

    @property
    def writes(self) -> bool:
        """Whether each request writes a row."""
        ...

    @property
    def reopens(self) -> bool:
        """Whether real clients reconnect transparently when the peer closes an idle connection."""
        ...

    async def open(self) -> Line:
        """Open a connection. Raises the same errors as ``ProbeConnection.request``."""
        ...
