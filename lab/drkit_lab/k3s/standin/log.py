"""Logging and fatal errors in k3s's format, so that tools that parse k3s's log also work here."""

from __future__ import annotations

import json
import sys
import time


def info(message: str) -> None:
    """Log a normal event."""
    _write("info", message)


def warning(message: str) -> None:
    """Log an unexpected event that does not stop k3s."""
    _write("warning", message)


def error(message: str) -> None:
    """Log a failure that will be retried."""
    _write("error", message)


def fatal(message: str) -> None:
    """Log a failure that stops k3s."""
    _write("fatal", message)


def _write(level: str, message: str) -> None:
    stamp = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
    sys.stderr.write(f'time="{stamp}" level={level} msg={json.dumps(message)}\n')
    sys.stderr.flush()


class FatalError(Exception):
    """An error that stops k3s. The message uses k3s's wording if k3s has the same error."""
