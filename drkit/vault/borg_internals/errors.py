"""Understanding Borg's exceptions.

An error of ``borg serve`` may arrive as an ``RPCError``, which has the name of the original class in
``exception_class`` and the original traceback in ``exception_full``.
"""

import re

_GENERIC_STATUS = 2
_STATUSES = {
    "CheckNeeded": 12,
    "DoesNotExist": 13,
    "InsufficientFreeSpaceError": 14,
    "InvalidRepository": 15,
    "ObjectNotFound": 17,
    "StorageQuotaExceeded": 20,
    "NoManifestError": 26,
    "PassphraseWrong": 52,
    "CacheInitAbortedError": 60,
    "LockTimeout": 73,
    "ConnectionClosed": 80,
    "ConnectionClosedWithHint": 81,
    "BrokenPipeError": 80,
    "PathNotAllowed": 83,
    "IntegrityError": 90,
    "DecompressionError": 92,
}
"""The exit statuses of Borg 1.4 by class of error. A ``borg serve`` of version 1.2 sends only the class."""

_MISSING_FILE = re.compile(r"No such file.*/[0-9a-f]{32}/(?P<file>data/\d+/\d+|index\.\d+)\b")
"""A segment or the index of a linked repository, whose directory has a name of 32 hex digits."""


def exit_status(error: BaseException) -> int | None:
    """Return the status with which Borg 1.4 would exit after an error, or None if the error is not one of Borg's."""
    from borg.helpers import Error  # noqa: PLC0415 - the agent imports this module before it has checked Borg

    name = "ObjectNotFound" if missing_file(error) else class_name(error)
    if name in _STATUSES:
        return _STATUSES[name]

    if isinstance(error, Error) or hasattr(error, "exception_class"):
        return getattr(error, "exit_mcode", None) or _GENERIC_STATUS
    return None


def error_message(error: BaseException) -> str:
    """Return the text that Borg would print for an error."""
    if hasattr(error, "get_message"):
        return str(error.get_message())
    return str(error)


def is_connection_error(error: BaseException) -> bool:
    """Return whether the connection to the repository was lost."""
    return class_name(error).startswith("Connection")


def is_damage(error: BaseException) -> bool:
    """Return whether one object of the repository is damaged or missing, while others may be intact."""
    return class_name(error) in {"IntegrityError", "DecompressionError", "ObjectNotFound"}


def missing_file(error: BaseException) -> str:
    """Return the file of the repository that an error reports as missing, such as ``data/0/17``, or an empty string.

    Either a compaction has just replaced that file, or it is lost.
    """
    match = _MISSING_FILE.search(str(getattr(error, "exception_full", error)))
    return match["file"] if match else ""


def class_name(error: BaseException) -> str:
    """Return the name of an error's class, also if ``borg serve`` has raised it."""
    return str(getattr(error, "exception_class", type(error).__name__))
