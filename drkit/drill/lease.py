"""A Kubernetes Lease that lets only one drkit process work on a cluster at a time.

The rules are those of client-go's leaderelection:

- The holder renews the lease periodically.
- Another process takes over only after it has observed no renewal for the lease duration. It measures that on its own
  clock, because clocks of different machines cannot be compared.
- Every update carries a resourceVersion, so only one of two concurrent updates succeeds.

The lease does not fence a holder that cannot reach the API. That holder learns of the takeover when it reconnects
(``HeldLease.lost``).
"""

from __future__ import annotations

import os
import socket
import threading
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from secrets import token_hex
from typing import TYPE_CHECKING, Any

from drkit import process
from drkit.clock import SystemClock
from drkit.cluster.kube import get_if_there
from drkit.errors import ClusterBusy, DrkitError, KubeRefused

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from drkit.clock import Clock
    from drkit.cluster.kube import Api, Object

NAMESPACE, NAME = "kube-system", "drkit"
_LIST = f"/apis/coordination.k8s.io/v1/namespaces/{NAMESPACE}/leases"
_PATH = f"{_LIST}/{NAME}"
_WORK = "drkit/work"
_NOT_FOUND, _CONFLICT = 404, 409
_LONGEST = 600.0


@dataclass(frozen=True)
class Timing:
    """Lease duration and intervals, in seconds."""

    lasts: int = 60
    renewed: float = 5.0
    look: float = 1.0


USUAL = Timing()


@dataclass(frozen=True)
class Held:
    """The current holder of the lease. Times are RFC 3339, by the holder's clock."""

    holder: str
    work: str
    since: str
    renewed: str

    def __str__(self) -> str:
        return f"{self.work or 'a drkit'} ({self.holder}) since {self.since}, last renewed {self.renewed}"


def look(api: Api) -> Held | None:
    """Return the recorded holder, which may be a dead process, or None if the lease is free.

    Raises:
        KubeUnreachable: the API does not respond.
        KubeRefused: access to the lease is denied.
    """
    lease = get_if_there(api, _PATH)
    return None if lease is None else _held(lease)


class Holding:
    """An acquired lease that is renewed in the background. Thread-safe.

    Attributes:
        lost: how the lease was lost; empty while it is held.
    """

    def __init__(self, api: Api, identity: str, version: str, clock: Clock, timing: Timing) -> None:
        self.identity = identity
        self.lost = ""
        self._api, self._version, self._clock, self._timing = api, version, clock, timing
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._renew_on, name="renew the lease", daemon=True)
        self._thread.start()

    def go_on(self, api: Api) -> None:
        """Renew the lease through a new connection to the same cluster, detecting any takeover."""
        self._api = api
        with suppress(DrkitError):
            self._change({"renewTime": _stamp(self._clock)})

    def release(self) -> None:
        """Release the lease. If the API is unreachable, leave it to expire."""
        self._stopped.set()
        self._thread.join()
        with suppress(DrkitError):
            if not self.lost:
                self._change({"holderIdentity": "", "renewTime": _stamp(self._clock)})

    def _renew_on(self) -> None:
        wait = self._timing.renewed
        while not self.lost and not self._stopped.wait(wait):
            try:
                self._change({"renewTime": _stamp(self._clock)})
                wait = self._timing.renewed
            except DrkitError:
                wait = min(self._timing.look, self._timing.renewed)  # a drill may have taken the API down
            except KeyboardInterrupt:
                return  # drkit is shutting down

    def _change(self, spec: dict[str, Any]) -> None:
        while not self.lost:
            try:
                self._version = _version(_patch(self._api, self._version, spec))
            except KubeRefused as error:
                if error.status not in {_NOT_FOUND, _CONFLICT}:
                    raise
                self._look_again()
            else:
                return

    def _look_again(self) -> None:
        lease = get_if_there(self._api, _PATH)
        current = None if lease is None else _held(lease)
        if lease is None:
            self.lost = "it was deleted"
        elif current is None or current.holder != self.identity:
            self.lost = f"it was taken over by {current}" if current else "it was released by another client"
        else:
            self._version = _version(lease)


@contextmanager
def hold(
    api: Api,
    work: str,
    *,
    say: Callable[[str], None] = lambda _: None,
    clock: Clock | None = None,
    pause: Callable[[float], None] = process.pause,
    timing: Timing = USUAL,
) -> Iterator[Holding]:
    """Hold the cluster's lease for the duration of the context.

    Args:
        api: a client with short timeouts.
        operation: shown to other processes, for example ``drill worker-down``.
        on_wait: called once with a message if another holder is recorded.

    Raises:
        ClusterBusy: another process holds the lease and is renewing it.
        KubeUnreachable: the API does not respond.
        KubeRefused: access is denied, or the API does not serve Leases.
    """
    clock = clock or SystemClock()
    identity = f"{socket.gethostname()}-{os.getpid()}-{token_hex(4)}"
    version = _Acquiring(api, identity, work, say, clock, pause, timing).acquire()
    lease = Holding(api, identity, version, clock, timing)
    try:
        yield lease
    finally:
        lease.release()


@dataclass
class _Acquiring:
    api: Api
    identity: str
    work: str
    say: Callable[[str], None]
    clock: Clock
    pause: Callable[[float], None]
    timing: Timing

    def acquire(self) -> str:
        """Acquire the lease and return its resourceVersion."""
        first_seen: Held | None = None
        since = 0.0
        while True:
            lease = get_if_there(self.api, _PATH)
            current = None if lease is None else _held(lease)
            if current is not None and current.holder == self.identity:
                assert lease is not None  # noqa: S101 - a holder implies a lease
                return _version(lease)  # an earlier attempt succeeded, but its response was lost
            if current is not None and first_seen is None:
                first_seen, since = current, self.clock.monotonic()
                self.say(f"this cluster is held by {first_seen}: waiting to see whether the lease is renewed")
            elif current is not None and current != first_seen:
                raise _busy(current)
            elif current is None or self._ran_out(lease, since):
                version = self._take(lease)
                if version:
                    return version
                continue
            self.pause(self.timing.look)

    def _ran_out(self, found: Object | None, since: float) -> bool:
        duration = _spec(found).get("leaseDurationSeconds") if found else None
        seconds = min(float(duration), _LONGEST) if isinstance(duration, int | float) else float(self.timing.lasts)
        return self.clock.monotonic() - since > seconds

    def _take(self, found: Object | None) -> str:
        """Return the new resourceVersion, or an empty string if another process won."""
        now = _stamp(self.clock)
        spec = {
            "holderIdentity": self.identity,
            "leaseDurationSeconds": self.timing.lasts,
            "acquireTime": now,
            "renewTime": now,
        }
        metadata: Object = {"annotations": {_WORK: self.work}}
        try:
            if found is None:
                return _version(self.api.create(_LIST, _lease(metadata, {**spec, "leaseTransitions": 0})))
            transitions = _spec(found).get("leaseTransitions")
            spec["leaseTransitions"] = transitions + 1 if isinstance(transitions, int) else 1
            return _version(_patch(self.api, _version(found), spec, metadata))
        except KubeRefused as error:
            if error.status not in {_NOT_FOUND, _CONFLICT}:
                raise
            return ""


def _busy(held: Held) -> ClusterBusy:
    return ClusterBusy(
        f"another drkit process is working on this cluster: {held}",
        f"wait for it to finish; to inspect the lease: kubectl get lease -n {NAMESPACE} {NAME} -o yaml",
    )


def _patch(api: Api, version: str, spec: Object, metadata: Object | None = None) -> Object:
    return api.patch(_PATH, {"metadata": {**(metadata or {}), "resourceVersion": version}, "spec": spec})


def _lease(metadata: Object, spec: Object) -> Object:
    return {
        "apiVersion": "coordination.k8s.io/v1",
        "kind": "Lease",
        "metadata": {**metadata, "name": NAME, "namespace": NAMESPACE},
        "spec": spec,
    }


def _held(found: Object) -> Held | None:
    spec = _spec(found)
    holder = str(spec.get("holderIdentity") or "")
    if not holder:
        return None
    annotations = found["metadata"].get("annotations") or {}
    times = (spec.get("acquireTime"), spec.get("renewTime"))
    return Held(holder, str(annotations.get(_WORK, "")), *(str(time or "unknown") for time in times))


def _spec(found: Object) -> Object:
    spec = found.get("spec")
    return spec if isinstance(spec, dict) else {}


def _version(found: Object) -> str:
    return str(found["metadata"].get("resourceVersion", ""))


def _stamp(clock: Clock) -> str:
    """Return the current time as a Kubernetes MicroTime."""
    return clock.now().strftime("%Y-%m-%dT%H:%M:%S.%fZ")
