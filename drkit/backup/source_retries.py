"""Which failures of a source or its vault make a backup try again.

No list can name all faults that go away, so an unknown failure is retried too. What drkit knows about a failure only
decides for how long.

The order of the tests matters, because ``SourceInterrupted`` and ``KubeRefused`` are subclasses of ``SourceFailed``.
An error is ``final`` if the code that raised it knows that a retry is useless, as after a stall. ``outage(seconds)``
retries with growing pauses until that time has passed, or until its ``attempts`` are used up.
"""

from __future__ import annotations

import re
from http import HTTPStatus

from drkit.common.errors import DrkitError, KubeRefused, SourceFailed, SourceInterrupted
from drkit.common.retries import INTERRUPTION, RESTART_SECONDS, Backoff, is_outage, outage, while_unreachable

_UNKNOWN_FAULT_ATTEMPTS = 5
_LASTING_FAULT_ATTEMPTS = 3
_REJECTED_LOGIN = re.compile(r"authentication failed|access denied|WRONGPASS|NOAUTH", re.IGNORECASE)
"""In the words of PostgreSQL, MongoDB, MySQL and Redis. A database server may lock an account after many attempts."""


def source_backoff(error: DrkitError, *, follows_failure: bool = False) -> Backoff | None:
    """Return when to read and store a source again, or None if that cannot help.

    Args:
        follows_failure: whether the previous source has failed despite its retries. Many sources may share the cause,
            and waiting for each of them in turn would delay the healthy ones for hours.
    """
    if error.final or _is_rejection(error):
        return None

    if isinstance(error, SourceInterrupted):
        return INTERRUPTION
    if not isinstance(error, SourceFailed):  # the vault has failed
        return while_unreachable(RESTART_SECONDS)(error)

    if follows_failure:
        return outage(RESTART_SECONDS, attempts=_LASTING_FAULT_ATTEMPTS)
    if is_outage(error):
        return outage(RESTART_SECONDS)
    return outage(RESTART_SECONDS, attempts=_UNKNOWN_FAULT_ATTEMPTS)


def _is_rejection(error: DrkitError) -> bool:
    if isinstance(error, KubeRefused):
        return error.status in {HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN}
    return _REJECTED_LOGIN.search(error.message) is not None
