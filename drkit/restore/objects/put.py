"""Compare one object with the live cluster, then skip, apply or recreate it."""

from __future__ import annotations

import time
from dataclasses import dataclass
from enum import Enum
from typing import TYPE_CHECKING, Final

from drkit import process
from drkit.cluster.kube import get_if_there
from drkit.errors import KubeRefused
from drkit.manifests.strip import strip
from drkit.restore.objects import kept, refusal
from drkit.restore.objects.there import digest

if TYPE_CHECKING:
    from drkit.cluster.kube import Api, Object
    from drkit.restore.objects.gather import Entry
    from drkit.restore.objects.kept import Own
    from drkit.restore.objects.there import There

_GONE_SECONDS: Final = 30.0
_GLANCE_SECONDS: Final = 0.2


class How(Enum):
    """The action taken for an object."""

    EQUAL = "equal"
    APPLIED = "applied"
    LEFT = "left alone"
    REPLACED = "replaced"


@dataclass(frozen=True)
class Put:
    """The result for one object. ``reason`` explains a skip, or lists the fields that forced a replacement."""

    how: How
    why: str = ""
    taken_over: str = ""
    """The fields that drkit took from other field managers."""


class NotPut(Exception):
    """An object could not be applied."""

    def __init__(self, why: str, *, again: bool) -> None:
        super().__init__(why)
        self.why, self.again = why, again


@dataclass(frozen=True)
class Putting:
    """Applies objects to one cluster. Thread-safe."""

    api: Api
    there: There
    own: Own

    def put(self, entry: Entry, wish: Object) -> Put:
        """Bring an object to the desired state, unless the cluster manages it.

        Raises:
            ApplyRejected: the object was rejected.
            KubeUnreachable: the API server is unreachable.
        """
        if self.there.is_equal(entry, digest(wish)):
            return Put(How.EQUAL)
        try:
            path = entry.path
            live = get_if_there(self.api, path) if self.there.may_have(entry) else None
            return self._put(entry, path, wish, live)
        except KubeRefused as error:
            raise NotPut(refusal.text(error), again=refusal.passes(error)) from None
        except ValueError:
            raise NotPut("invalid object name", again=False) from None
        except RecursionError:
            raise NotPut("nested too deeply", again=False) from None

    def _put(self, entry: Entry, path: str, wish: Object, live: Object | None) -> Put:
        reason = kept.reason(entry.kind, wish, live, self.own)
        if reason:
            return Put(How.LEFT, reason)
        if live is not None and live["metadata"].get("deletionTimestamp"):
            raise NotPut("the existing object is being deleted", again=True)
        try:
            return self._apply(entry, path, wish, live)
        except KubeRefused as error:
            live = get_if_there(self.api, path) if refusal.is_unchangeable(error) else None
            if live is None:
                raise
            return self._replace(entry, path, wish, live, error)

    def _apply(self, entry: Entry, path: str, wish: Object, live: Object | None) -> Put:
        try:
            applied = self.api.apply(path, wish, dry_run=False, take_over=False)
        except KubeRefused as error:
            if not refusal.is_conflict(error):
                raise
            # The cluster may have created the object since the last check, and then manages it.
            reason = kept.reason(entry.kind, wish, get_if_there(self.api, path), self.own)
            if reason:
                return Put(How.LEFT, reason)
            self.api.apply(path, wish, dry_run=False)
            return Put(How.APPLIED, taken_over=refusal.owners(error))
        # A no-op apply keeps the resource version, for example if only server defaults differ.
        unchanged = live is not None and _version(live) == _version(applied)
        return Put(How.EQUAL if unchanged else How.APPLIED)

    def _replace(self, entry: Entry, path: str, wish: Object, live: Object, error: KubeRefused) -> Put:
        fields = ", ".join(refusal.unchangeable(error, entry.kind, strip(live), wish))
        if not refusal.may_replace(entry.kind):
            raise NotPut(
                f"the existing object differs in immutable fields: {fields}; delete it if it is not needed",
                again=False,
            )
        uid = str(live["metadata"].get("uid") or "")
        self.api.delete(path, uid=uid)
        deadline = time.monotonic() + _GONE_SECONDS
        while (current := get_if_there(self.api, path)) is not None and current["metadata"].get("uid") == uid:
            if time.monotonic() > deadline:
                raise NotPut("a finalizer is blocking deletion of the existing object", again=True)
            process.pause(_GLANCE_SECONDS)
        self.api.apply(path, wish, dry_run=False)
        return Put(How.REPLACED, fields)


def _version(obj: Object) -> str:
    return str(obj["metadata"].get("resourceVersion"))
