"""One message for the user when a backup protects something for the first time."""

from __future__ import annotations

from drkit.common.findings import Finding, Severity
from drkit.common.state import state_dir
from drkit.common.state_files import StateFile
from drkit.common.text_format import join_truncated, printable
from drkit.sources.kinds import kind_of
from drkit.vault.points.archive_names import slug
from drkit.vault.points.descriptor import Descriptor

NEWS = "news"
"""The code of a finding that is sent once. It is no problem, so it has no reminder and no end."""
_MAX_SHOWN = 8


def announce_new_sources(cluster: str, point: Descriptor) -> tuple[Finding, ...]:
    """Return a note about the applications' sources that this machine has never backed up before, and record them.

    A machine's first backup finds everything new, so it reports nothing.
    """
    record = StateFile[list[str] | None](state_dir() / "announced" / f"{slug(cluster)}.json", list[str], default=None)
    known = record.read()

    names = {source.name for source in point.sources if source.stored and kind_of(source).is_namespaced(source.name)}
    new_names = names.difference(known or ())
    if new_names or known is None:
        record.write(sorted(new_names.union(known or ())))
    if known is None or not new_names:
        return ()

    message = printable(f"new, and backed up from now on: {join_truncated(sorted(new_names), _MAX_SHOWN)}")
    return (Finding(severity=Severity.NOTE, code=NEWS, subject=f"{NEWS}/{point.id}", message=message),)
