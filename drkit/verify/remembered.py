"""What verifications on this machine found wrong, until one finds it well: backups that are broken make nobody safe."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any

from drkit import state
from drkit.points.names import slug

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping
    from pathlib import Path

    from drkit.verify.run import Finding


@dataclass(frozen=True)
class Wrong:
    """A verification failure, its time (RFC 3339, UTC), and whether a deep verification found it."""

    text: str
    at: str
    deep: bool


def after(
    before: Mapping[str, Wrong], items: Iterable[Finding], at: str, *, deep: bool, point: str = ""
) -> dict[str, Wrong]:
    """Return the known problems after a verification. A problem stays until its subject passes.

    Args:
        before: the earlier problems, by subject.
        point: the only point that was verified; empty if all were.
    """
    checked = {f"{point} {item.what}".strip(): item.wrong for item in items}
    # Verifying all points also clears the problems of pruned points, but only a deep run clears deep problems.
    remaining = {key: problem for key, problem in before.items() if key not in checked and (point or (problem.deep and not deep))}
    return remaining | {key: Wrong("; ".join(messages), at, deep) for key, messages in checked.items() if messages}


def note(cluster: str, items: Iterable[Finding], at: str, *, deep: bool, point: str = "") -> None:
    """Record the results of a verification; see ``merge_known_problems``."""
    write(cluster, after(read(cluster), items, at, deep=deep, point=point))


def read(cluster: str) -> dict[str, Wrong]:
    """Return the open problems that verifications on this machine have found, by subject."""
    try:
        document: Any = json.loads(_file(cluster).read_text(encoding="utf-8"))
        return {key: Wrong(str(entry["text"]), str(entry["at"]), bool(entry["deep"])) for key, entry in document.items()}
    except (OSError, ValueError, KeyError, TypeError, AttributeError):
        return {}


def write(cluster: str, wrong: Mapping[str, Wrong]) -> None:
    """Replace the recorded problems."""
    if wrong or _file(cluster).exists():
        state.write_durably(_file(cluster), json.dumps({key: asdict(problem) for key, problem in wrong.items()}))


def _file(cluster: str) -> Path:
    return state.state_dir() / "verify" / f"{slug(cluster)}.json"
