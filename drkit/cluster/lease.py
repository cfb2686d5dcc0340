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
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from http import HTTPStatus
from secrets import token_hex
from typing import Any

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeApi, Object, get_if_exists
from drkit.common import process
from drkit.common.clock import Clock, SystemClock
from drkit.common.errors import ClusterBusy, DrkitError, KubeRefused

NAMESPACE = "kube-system"
NAME = "drkit"
_COLLECTION_PATH = f"/apis/coordination.k8s.io/v1/namespaces/{NAMESPACE}/leases"
_PATH = f"{_COLLECTION_PATH}/{NAME}"
_OPERATION_ANNOTATION = "drkit/operation"
_CONCURRENT_CHANGE = frozenset({HTTPStatus.NOT_FOUND, HTTPStatus.CONFLICT})
_MAX_DURATION_SECONDS = 600.0


@dataclass(frozen=True)
class LeaseTiming:
    """Lease duration and intervals, in seconds."""

    duration: int = 60
    renew_interval: float = 5.0
    poll_interval: float = 1.0


DEFAULT_TIMING = LeaseTiming()


@dataclass(frozen=True)
class LeaseHolder:
    """The current holder of the lease. Times are RFC 3339, by the holder's clock."""

    holder: str
    operation: str
    since: str
    renewed: str

    def __str__(self) -> str:
        return f"{self.operation or 'a drkit'} ({self.holder}) since {self.since}, last renewed {self.renewed}"


def read_holder(api: KubeApi) -> LeaseHolder | None:
    """Return the recorded holder, which may be a dead process, or None if the lease is free.

    Raises:
        KubeUnreachable: the API does not respond.
        KubeRefused: access to the lease is denied.
    """
    lease = get_if_exists(api, _PATH)
    return None if lease is None else _parse_holder(lease)


class HeldLease:
    """An acquired lease that is renewed in the background. Thread-safe.

    Attributes:
        lost: how the lease was lost; empty while it is held.
    """

    def __init__(self, api: KubeApi, identity: str, version: str, clock: Clock, timing: LeaseTiming) -> None:
        self.identity = identity
        self.lost = ""
        self._api = api
        self._version = version
        self._clock = clock
        self._timing = timing
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._renew_loop, name="renew the lease", daemon=True)
        self._thread.start()

    def reconnect(self, api: KubeApi) -> None:
        """Renew the lease through a new connection to the same cluster, detecting any takeover."""
        self._api = api
        with suppress(DrkitError):
            self._update({"renewTime": _micro_time(self._clock)})

    def release(self) -> None:
        """Release the lease. If the API is unreachable, leave it to expire."""
        self._stopped.set()
        self._thread.join()
        with suppress(DrkitError), process.cleaning_up():
            if not self.lost:
                self._update({"holderIdentity": "", "renewTime": _micro_time(self._clock)})

    def _renew_loop(self) -> None:
        wait = self._timing.renew_interval
        while not self.lost and not self._stopped.wait(wait):
            try:
                self._update({"renewTime": _micro_time(self._clock)})
                wait = self._timing.renew_interval
            except DrkitError:  # a drill may have taken the API down
                wait = min(self._timing.poll_interval, self._timing.renew_interval)
            except KeyboardInterrupt:
                return  # drkit is shutting down

    def _update(self, spec: dict[str, Any]) -> None:
        while not self.lost:
            version = self._version
            try:
                self._version = _version(_patch(self._api, version, spec))
            except KubeRefused as error:
                if error.status not in _CONCURRENT_CHANGE:
                    raise
                self._refresh()
                if self._version == version:  # lost, or a retry would fail in the same way
                    raise
            else:
                return

    def _refresh(self) -> None:
        lease = get_if_exists(self._api, _PATH)
        current = None if lease is None else _parse_holder(lease)
        if lease is None:
            self.lost = "it was deleted"
        elif current is None or current.holder != self.identity:
            self.lost = f"it was taken over by {current}" if current else "it was released by another client"
        else:
            self._version = _version(lease)


@contextmanager
def acquire_lease(
    api: KubeApi,
    operation: str,
    *,
    on_wait: Callable[[str], None] = lambda _: None,
    clock: Clock | None = None,
    pause: Callable[[float], None] = process.pause,
    timing: LeaseTiming = DEFAULT_TIMING,
) -> Iterator[HeldLease]:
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
    version = _Acquisition(api, identity, operation, on_wait, clock, pause, timing).acquire()
    lease = HeldLease(api, identity, version, clock, timing)
    try:
        yield lease
    finally:
        lease.release()


@dataclass
class _Acquisition:
    api: KubeApi
    identity: str
    operation: str
    on_wait: Callable[[str], None]
    clock: Clock
    pause: Callable[[float], None]
    timing: LeaseTiming

    def acquire(self) -> str:
        """Acquire the lease and return its resourceVersion."""
        first_seen: LeaseHolder | None = None
        since = 0.0
        while True:
            lease = get_if_exists(self.api, _PATH)
            current = None if lease is None else _parse_holder(lease)
            if current is not None and current.holder == self.identity:
                return _version(lease)  # an earlier attempt succeeded, but its response was lost
            if current is not None and first_seen is None:
                first_seen = current
                since = self.clock.monotonic()
                self.on_wait(f"this cluster is held by {first_seen}: waiting to see whether the lease is renewed")
            elif current is not None and current != first_seen:
                raise _busy_error(current)
            elif current is None or self._has_expired(lease, since):
                version = self._try_acquire(lease)
                if version:
                    return version
                continue
            self.pause(self.timing.poll_interval)

    def _has_expired(self, lease: Object | None, since: float) -> bool:
        duration = fields.number(lease, "spec", "leaseDurationSeconds")
        seconds = self.timing.duration if duration is None else min(duration, _MAX_DURATION_SECONDS)
        return self.clock.monotonic() - since > seconds

    def _try_acquire(self, lease: Object | None) -> str:
        """Return the new resourceVersion, or an empty string if another process won."""
        now = _micro_time(self.clock)
        spec = {
            "holderIdentity": self.identity,
            "leaseDurationSeconds": self.timing.duration,
            "acquireTime": now,
            "renewTime": now,
        }
        metadata: Object = {"annotations": {_OPERATION_ANNOTATION: self.operation}}
        try:
            if lease is None:
                return _version(
                    self.api.create(_COLLECTION_PATH, _lease_manifest(metadata, {**spec, "leaseTransitions": 0}))
                )
            spec["leaseTransitions"] = fields.integer(lease, "spec", "leaseTransitions") + 1
            return _version(_patch(self.api, _version(lease), spec, metadata))
        except KubeRefused as error:
            if error.status not in _CONCURRENT_CHANGE or _version(get_if_exists(self.api, _PATH)) == _version(lease):
                raise  # the lease is unchanged, so a retry would fail in the same way
            return ""


def _busy_error(holder: LeaseHolder) -> ClusterBusy:
    return ClusterBusy(
        f"another drkit process is working on this cluster: {holder}",
        f"wait for it to finish; to inspect the lease: kubectl get lease -n {NAMESPACE} {NAME} -o yaml",
    )


def _patch(api: KubeApi, version: str, spec: Object, metadata: Object | None = None) -> Object:
    return api.patch(_PATH, {"metadata": {**(metadata or {}), "resourceVersion": version}, "spec": spec})


def _lease_manifest(metadata: Object, spec: Object) -> Object:
    return {
        "apiVersion": "coordination.k8s.io/v1",
        "kind": "Lease",
        "metadata": {**metadata, "name": NAME, "namespace": NAMESPACE},
        "spec": spec,
    }


def _parse_holder(lease: Object) -> LeaseHolder | None:
    spec = fields.mapping(lease, "spec")
    holder = str(spec.get("holderIdentity") or "")
    if not holder:
        return None
    annotations = lease["metadata"].get("annotations") or {}
    times = (spec.get("acquireTime"), spec.get("renewTime"))
    return LeaseHolder(
        holder, str(annotations.get(_OPERATION_ANNOTATION, "")), *(str(time or "unknown") for time in times)
    )


def _version(lease: Object | None) -> str:
    return fields.text(lease, "metadata", "resourceVersion")


def _micro_time(clock: Clock) -> str:
    """Return the current time as a Kubernetes MicroTime."""
    return clock.now().strftime("%Y-%m-%dT%H:%M:%S.%fZ")
