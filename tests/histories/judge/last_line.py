"""Whether the line with a command's result agrees with its exit status, and with what the judge has seen.

The other checks compare the data after exit 0. So a line that reports success has to come with exit 0, and the reverse.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator

from tests.histories.judge.command import Words

_PARTIAL = 3
_EXIT_STATUS = {
    r"restored (to \S+ )?in .*; but .*": _PARTIAL,
    r"restored (to \S+ )?in .*": 0,
    r"restored \d+ rows from .*": 0,
    r"partially restored .*": _PARTIAL,
    r"nothing to restore from this backup.*": 0,
    r"the cluster is repaired": 0,
    r"the repair has ended with the problems above": _PARTIAL,
    r"backup \S+: complete": 0,
    r"backup \S+: INCOMPLETE": _PARTIAL,
    r"everything is intact|no damage found.*": 0,
    r"error: (?!not confirmed).*": None,
}
"""The status that each result requires; None for any failure. The first pattern that matches decides.

A question is no result: the output of a recovery starts with that of a run without ``--confirm``.
"""
_VERBS_WITH_RESULT = ("undo", "backup", "verify")
_UNCHANGED = re.compile(r"nothing to restore|nothing was changed")


def find_untruths(
    words: Words, status: int, output: str, *, points: Collection[str], has_changed: bool | None = None
) -> Iterator[str]:
    """Yield what is wrong with the last result in the output.

    Args:
        points: the ids of the backups that the vaults have after the command.
        has_changed: whether a file or an object differs after it; None if the judge has not compared them.
    """
    was_killed = status < 0
    if was_killed or "--plan" in words or "--json" in words:
        return

    results = [(line, pattern) for line in output.splitlines() for pattern in _patterns_of(line)[:1]]
    if not results:
        if status == 0 and has_changed is not None and words.verb in _VERBS_WITH_RESULT:
            yield "it exits with 0, and states no result"
        return

    line, pattern = results[-1]
    required = _EXIT_STATUS[pattern]
    if status == 0 if required is None else status != required:
        yield f"it exits with {status} after: {line}"

    if has_changed and _UNCHANGED.search(line):
        yield f"it has changed something, and says: {line}"

    if not all(any(point.startswith(start) for point in points) for start in _named_backups(line)):
        yield f"the vaults have no such backup: {line}"


def _patterns_of(line: str) -> list[str]:
    return [pattern for pattern in _EXIT_STATUS if re.fullmatch(pattern, line)]


def _named_backups(line: str) -> list[str]:
    """Return the start of the id of each backup that a result names. An id starts with its time."""
    if line.startswith("error: "):
        return []

    times = re.findall(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\dZ", line)
    return [*re.findall(r"^backup (\S+):", line), *(re.sub("[-:]", "", time) for time in times)]
