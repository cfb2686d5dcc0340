"""Choosing what a restore does to its target: rebuild a cluster, change a running one, or load only databases.

- ``etcd`` rebuilds the cluster from its datastore, with the same identity. It is the preferred rebuild.
- ``manifests`` rebuilds it from its exported objects, with a new identity.
- ``partial`` restores what ``--only`` selects into a running cluster.
- ``databases`` restores what needs no cluster.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable, Sequence

from drkit.common.errors import NoSuchPoint, TargetNotEmpty, UsageError
from drkit.config.model import Config
from drkit.config.sections import LiveTarget
from drkit.restore.engine.request_checks import refuse_rehearsal
from drkit.restore.engine.resolve_request import source_selectors
from drkit.sources.kinds import KINDS, find_kind
from drkit.steps.request import RestoreMode, RestoreRequest

_log = logging.getLogger(__name__)

_LIST_HINT = "list the parts: drkit backups show"


def choose_mode(config: Config, request: RestoreRequest, kinds: Collection[str]) -> RestoreMode:
    """Return the mode for the target, the user's options and the selected kinds of source.

    Raises:
        UsageError: the options contradict each other.
        NoSuchPoint: the source that the mode needs was not backed up.
        TargetNotEmpty: the request would rebuild the live cluster.
    """
    if not _involves_cluster(config, request, kinds):
        return RestoreMode.DATABASES

    # A selector such as manifests/shop names a part of its source, from which no cluster can be rebuilt.
    selectors = zip(source_selectors(request), request.only, strict=True)
    partly_selected = {source for source, selector in selectors if source != selector}
    possible = _possible_rebuilds(set(kinds) - partly_selected)
    if request.only and not possible:
        refuse_rehearsal(request, "--only selects a subset of one")
        _check_partial_restore(kinds, request)
        return RestoreMode.PARTIAL

    if isinstance(request.target_in(config), LiveTarget):
        raise TargetNotEmpty(
            f"{request.target} is the live cluster, which a restore does not rebuild",
            "restore a part of it with drkit undo NAME, or name a target with other machines",
        )

    mode = _choose_rebuild(request, possible)
    if partly_selected:
        raise UsageError("--only: individual objects cannot be combined with a full cluster restore")
    if request.namespaces and mode is RestoreMode.ETCD:
        raise UsageError("--namespace: in mode etcd every object keeps its name; use --mode manifests")

    return mode


def rebuilding_kinds() -> dict[RestoreMode, str]:
    """Return the kind from which each mode rebuilds the cluster, with the preferred mode first.

    Such a kind has a single source, which has the kind's name.
    """
    by_mode = {kind.restorer.rebuilds: name for name, kind in KINDS.items()}
    return {mode: by_mode[mode] for mode in RestoreMode if mode in by_mode}


def _involves_cluster(config: Config, request: RestoreRequest, kinds: Iterable[str]) -> bool:
    """Return whether the restore needs a cluster, and not only the target's database servers."""
    target = request.target_in(config)
    if target.databases_only:
        return False

    # Only a target that lists database servers and no nodes leaves a choice: its provider may or may not be needed.
    has_nodes = isinstance(target, LiveTarget) or target.servers or target.agents
    if has_nodes or not target.databases or request.has_cluster_options:
        return True

    # If the cluster's backup is missing, the restore must fail rather than report success for the databases alone.
    protects_cluster = config.cluster.servers or config.cluster.kubeconfig
    if protects_cluster and not request.only:
        return True

    return any(find_kind(name).needs_cluster for name in kinds)


def _possible_rebuilds(kinds: Collection[str]) -> list[RestoreMode]:
    return [mode for mode, kind in rebuilding_kinds().items() if kind in kinds]


def _choose_rebuild(request: RestoreRequest, possible: Sequence[RestoreMode]) -> RestoreMode:
    mode = request.mode
    if mode is None:
        if not possible:
            raise NoSuchPoint("a cluster needs a datastore or manifests, and none was backed up", _LIST_HINT)
        _log.info("choosing mode %s: it is preferred among those that the backups allow", possible[0])
        return possible[0]

    if mode in possible:
        return mode

    required = "a datastore" if mode is RestoreMode.ETCD else mode
    if request.only:
        raise UsageError(f"--mode {mode} needs {required}, which --only excludes")

    hint = f"restore with --mode {possible[0]}" if possible else _LIST_HINT
    raise NoSuchPoint(f"mode {mode} needs {required}, and none was backed up", hint)


def _check_partial_restore(kinds: Iterable[str], request: RestoreRequest) -> None:
    if request.mode:
        raise UsageError(f"--mode {request.mode} restores a full cluster, but --only selects a subset")

    for name in sorted(kinds):
        if name not in KINDS or KINDS[name].restorer.needs_rebuild:
            raise UsageError(f"--only {name}: on its own, this part can only be extracted: drkit extract --output DIR")
