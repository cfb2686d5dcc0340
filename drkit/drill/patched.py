"""The check that declared patches survive a drill."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Final

from drkit import process
from drkit.drill.record import PATCHES_SEEN, Event
from drkit.drill.values import PATCHES_KEPT
from drkit.errors import DrkitError
from drkit.observe.text import few
from drkit.posture import harden

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from drkit.cluster.kube import Api
    from drkit.config.patches import ChartPatch, ObjectPatch
    from drkit.drill.record import Recorder
    from drkit.drill.values import Drill
    from drkit.posture.drift import Found

_PATIENCE: Final = 20.0
"""Long enough for k3s to reapply its manifests, which it checks every 15 s (pkg/deploy/controller.go)."""
_PAUSE: Final = 1.0
_SHOWN: Final = 3


class Patched:
    """Compares the patches before and after a drill. Does nothing unless it requires ``patches kept``."""

    def __init__(self, api: Api, patches: Sequence[ObjectPatch | ChartPatch], drill: Drill) -> None:
        self._api, self._patches = api, patches
        self._demanded = PATCHES_KEPT in drill.hold

    def before(self) -> Mapping[int, str]:
        """Return the target object of each currently applied patch, by patch index.

        Raises:
            DrkitError: the patches could not be checked.
        """
        statuses = harden.look(self._api, self._patches) if self._demanded else ()
        return {status.number: status.what for status in statuses if status.is_right}

    def after(self, recorder: Recorder, before: Mapping[int, str]) -> Iterator[Event]:
        """Yield the event that records which patches were lost."""
        if self._demanded:
            details = {"before": str(len(before)), "declared": str(len(self._patches))}
            try:
                details["lost"] = "; ".join(map(_said, self._lost(before)))
            except DrkitError as error:
                details["said"] = error.message
            yield Event(recorder.at(), PATCHES_SEEN, "patches", {key: value for key, value in details.items() if value})

    def _lost(self, before: Mapping[int, str]) -> list[Found]:
        """Return the patches that are lost now or within ``_OBSERVE_SECONDS``."""
        deadline = time.monotonic() + _PATIENCE
        while True:
            statuses = harden.look(self._api, self._patches) if before else ()
            lost = [status for status in statuses if status.number in before and not status.is_right]
            if lost or not before or time.monotonic() > deadline:
                return lost
            process.pause(_PAUSE)


def _said(found: Found) -> str:
    return f"{found.what} ({few(found.fields, _SHOWN) or found.why or found.state})"
