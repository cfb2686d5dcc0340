"""Checking and applying the patches declared in drkit.yaml, using server-side apply."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from drkit.cluster.kube import FIELD_MANAGER, get_if_there
from drkit.errors import KubeRefused
from drkit.posture.drift import APPLIED, CONFLICT, DRIFTED, FORBIDDEN, KEPT, REFUSED, Found, drift, undone_by
from drkit.posture.wishes import Wish, wishes
from drkit.restore.objects import refusal

if TYPE_CHECKING:
    from collections.abc import Iterable

    from drkit.cluster.kube import Api, Object
    from drkit.config.patches import ChartPatch, ObjectPatch

MANAGER: Final = "drkit-patches"
"""Differs from the manager that restores objects. Otherwise a patch would remove the fields that it omits."""
_OURS: Final = frozenset({MANAGER, FIELD_MANAGER})
_FORBIDDEN: Final = 403
_BY_RIGHTS: Final = ("cannot get resource", "cannot patch resource")
"""Distinguish RBAC denials from admission denials, which have the same status."""
_ABSENT: Final = "object not found"


def look(api: Api, patches: Iterable[ObjectPatch | ChartPatch]) -> tuple[Found, ...]:
    """Return what each patch would change, using a dry run.

    Raises:
        ConfigurationError: the cluster does not serve the kind of a patch.
        KubeUnreachable: the API is unreachable.
    """
    return tuple(_put(api, patch, dry_run=True, take_over=False) for patch in _wished(api, patches))


def apply(api: Api, patches: Iterable[ObjectPatch | ChartPatch], *, take_over: bool = False) -> tuple[Found, ...]:
    """Apply the patches. Safe to repeat and to run concurrently. A refused patch does not stop the others.

    Args:
        take_over: force conflicts even for patches that do not declare it, as in a newly restored cluster.

    Raises:
        ConfigurationError: the cluster does not serve the kind of a patch; nothing was changed.
        KubeUnreachable: the API is unreachable.
    """
    return tuple(_put(api, patch, dry_run=False, take_over=take_over) for patch in _wished(api, patches))


def _wished(api: Api, patches: Iterable[ObjectPatch | ChartPatch]) -> tuple[Wish, ...]:
    return wishes(patches, api.discover().resources)


def _put(api: Api, wish: Wish, *, dry_run: bool, take_over: bool) -> Found:
    try:
        live = get_if_there(api, wish.path)
        if live is None and not wish.create:
            return Found(wish.number, str(wish), REFUSED, why=_ABSENT)
        return _applied(api, wish, live, dry_run=dry_run, take_over=take_over or wish.take_over or wish.own)
    except KubeRefused as error:
        state = FORBIDDEN if error.status == _FORBIDDEN and any(phrase in error.said for phrase in _BY_RIGHTS) else REFUSED
        return Found(wish.number, str(wish), state, why=refusal.text(error))


def _applied(api: Api, wish: Wish, live: Object | None, *, dry_run: bool, take_over: bool) -> Found:
    owners, state = "", DRIFTED if dry_run else APPLIED
    try:
        after = api.apply(wish.path, wish.obj, dry_run=dry_run, take_over=False, manager=MANAGER)
    except KubeRefused as error:
        if not refusal.is_conflict(error):
            raise
        owners = refusal.owners(error)
        if not (take_over or _are_ours(refusal.owners_of(error))):
            state, dry_run = CONFLICT, True
        # Force the dry run of a conflicting patch too, in order to show the difference.
        after = api.apply(wish.path, wish.obj, dry_run=dry_run, take_over=True, manager=MANAGER)
    change = drift(wish.kind, live, after)
    note = "" if live is None else undone_by(live)
    return Found(wish.number, str(wish), KEPT if change is None else state, change, owners, note=note)


def _are_ours(managers: frozenset[str]) -> bool:
    return bool(managers) and managers <= _OURS
