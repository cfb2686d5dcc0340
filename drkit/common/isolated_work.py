"""Keep the failure of one source from ending the work on the others.

A source is one thing that is backed up or restored, such as a database. Whether its work fails, hangs or meets a bug,
the caller gets a ``DrkitError``, which it can record before it continues with the next source.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from drkit.common.errors import DrkitError, SourceFailed
from drkit.common.process import DeadlineExceeded
from drkit.common.progress import unexpected_error
from drkit.common.stall_timer import StallTimer
from drkit.common.text_format import shorten

T = TypeVar("T")

_MAX_MESSAGE_LENGTH = 8000


def run_isolated(stall_timer: StallTimer, work: Callable[[], T]) -> T:
    """Do the work of one source in a new thread, and return its result.

    The stall timer cancels work that makes no progress. The ``KeyboardInterrupt`` of a shutdown is not caught.

    Raises:
        DrkitError: the work has failed or stalled. Every other ``Exception`` becomes ``SourceFailed``, which is final
            (never retried) if it comes from a bug in drkit. The message has a limited length, whatever the source has
            printed.
    """
    try:
        return stall_timer.run(work)
    except DrkitError as error:
        error.replace_message(shorten(error.message, _MAX_MESSAGE_LENGTH))
        raise
    except (OSError, DeadlineExceeded) as error:
        raise SourceFailed(shorten(str(error))) from error
    except Exception as error:
        defect = unexpected_error(error)
        raise SourceFailed(shorten(defect.message), defect.hint, final=True) from error
