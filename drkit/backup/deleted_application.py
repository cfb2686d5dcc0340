"""The deletion of one application is news, and no shrinkage: it needs no ``drkit status accept``, and stops no restore.

Applications come and go in every cluster. Retention keeps the last point with their data in any case. It remains an
alarm if data disappears from a namespace that still exists, or if several namespaces disappear at once.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Sequence
from contextlib import closing
from typing import NamedTuple
from urllib.parse import quote

from drkit.backup.new_sources import NEWS
from drkit.cluster.kube.api import get_if_exists
from drkit.cluster.kube.connect import connect_cluster
from drkit.common.errors import DrkitError
from drkit.common.findings import Finding, Severity
from drkit.common.text_format import join_truncated, printable
from drkit.config.model import Config
from drkit.sources.kinds import find_kind, namespace_of
from drkit.vault.points.descriptor import Descriptor, Shrinkage
from drkit.vault.points.model import Point
from drkit.vault.points.retention import KEEP_REMOVED_SOURCES

_MAX_SHOWN = 4

_log = logging.getLogger(__name__)


class SortedLosses(NamedTuple):
    """What a backup reports as shrinkage, and what as news."""

    shrinkage: tuple[Shrinkage, ...]
    news: tuple[Finding, ...] = ()


def sort_losses(
    config: Config, new: Descriptor, earlier: Iterable[Point], shrunk: Sequence[Shrinkage], removed: Sequence[Shrinkage]
) -> SortedLosses:
    """Turn the losses that the deletion of one namespace explains into news. So is each deletion that costs no data.

    Args:
        shrunk: the losses of sources that the new point still has.
        removed: those of the sources that it no longer has.
    """
    with_data = {namespace_of(loss.source) for loss in removed}
    without_data = _deleted_namespaces(new, earlier) - with_data

    suspects = with_data or without_data
    namespace = next(iter(suspects)) if len(suspects) == 1 else ""
    news = [_announce(other, ()) for other in sorted(without_data - {namespace})]
    if not namespace or not _is_deleted(config, namespace):
        return SortedLosses((*shrunk, *removed), tuple(news))

    # A source that cannot be removed covers the entire cluster, so it has lost the application's objects.
    shared = [loss for loss in shrunk if not find_kind(loss.source).traits.removable]
    unexplained = tuple(loss for loss in shrunk if loss not in shared)

    lost = sorted({loss.source for loss in removed}) + sorted({loss.description for loss in shared})
    return SortedLosses(unexplained, (_announce(namespace, lost), *news))


def _deleted_namespaces(new: Descriptor, earlier: Iterable[Point]) -> set[str]:
    with_namespaces = [point for point in earlier if point.summary.namespaces]
    if not (new.namespaces and with_namespaces):
        return set()

    previous = max(with_namespaces, key=lambda point: point.created)
    return set(previous.summary.namespaces).difference(new.namespaces)


def _is_deleted(config: Config, namespace: str) -> bool:
    try:
        api = connect_cluster(config.cluster)
        if api is None:
            return False

        with closing(api):
            return get_if_exists(api, f"/api/v1/namespaces/{quote(namespace)}") is None
    except DrkitError as error:
        _log.info("reporting shrinkage: cannot find out whether %s still exists: %s", namespace, error.message)
        return False


def _announce(namespace: str, lost: Sequence[str]) -> Finding:
    contents = f" ({join_truncated(lost, _MAX_SHOWN)})" if lost else ""
    message = (
        f"the namespace {namespace} was deleted{contents}; its last backup is kept for {KEEP_REMOVED_SOURCES.days} days"
    )

    return Finding(
        severity=Severity.NOTE,
        code=NEWS,
        subject=f"{NEWS}/deleted/{namespace}",
        message=printable(message),
        hint=f"if that was a mistake: drkit undo {namespace}",
    )
