"""The protocols of the Kubernetes API, and common requests on top of them.

Objects are raw JSON, because typed models drop unknown fields. ``HttpApi`` in client.py is the implementation.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import KW_ONLY, dataclass
from http import HTTPStatus
from pathlib import Path
from typing import Any, Final, Literal, Protocol
from urllib.parse import quote

from drkit.common import stall_timer
from drkit.common.errors import KubeRefused
from drkit.config.in_pod import UPDATE_HINT, own_component

Object = dict[str, Any]

FIELD_MANAGER = "drkit"
"""The name under which the API server records the fields that drkit sets."""
RBAC_DIRECTORY: Final = Path(__file__).parent.parent
"""Where the ``rbac*.yaml`` files are installed, so that a hint works from any directory."""
FULL_ETCD_HINT: Final = "to make room: drkit restore runbook audit/etcd"

GATE_NAME: Final = "drkit-gate"
"""The admission policy, and its binding, with which a restore keeps pods from starting."""
REQUIRED_LABEL: Final = "drkit.dev/required"
"""A pod with this label passes the gate. The user can set it on a pod that the restore needs."""
DRKIT_LABELS: Final = {"app.kubernetes.io/name": "drkit"}
"""The label on all of drkit's objects."""

_BLOCK_BYTES: Final = 64 * 1024


@dataclass(frozen=True, order=True)
class Resource:
    """A resource type, in the version that the API server prefers."""

    group: str
    """Empty for the core group."""
    version: str
    plural: str
    kind: str
    _: KW_ONLY
    namespaced: bool
    verbs: frozenset[str]

    @property
    def api_version(self) -> str:
        return f"{self.group}/{self.version}" if self.group else self.version

    @property
    def full_name(self) -> str:
        """Such as ``deployments.apps`` or ``pods``. For a custom resource, it is the name of its definition."""
        return f"{self.plural}.{self.group}" if self.group else self.plural

    @property
    def path(self) -> str:
        """The path that lists the objects of all namespaces, such as ``/apis/apps/v1/deployments``."""
        root = f"/apis/{self.group}/{self.version}" if self.group else f"/api/{self.version}"
        return f"{root}/{self.plural}"

    def object_path(self, namespace: str, name: str) -> str:
        """Return the API path of one object, such as ``/api/v1/namespaces/shop/pods/web-0``.

        Args:
            namespace: must be empty if, and only if, the resource type is cluster-scoped.

        Raises:
            ValueError: the name or namespace is invalid.
        """
        leads_elsewhere = name in {"", ".", ".."} or namespace in {".", ".."}
        has_wrong_scope = bool(namespace) != self.namespaced
        if leads_elsewhere or has_wrong_scope:
            raise ValueError(f"{self.plural} {namespace!r} {name!r}")

        return f"{self.collection_path(namespace)}/{quote(name, safe='')}"

    def collection_path(self, namespace: str) -> str:
        """Return the path that lists and creates objects, such as ``/api/v1/namespaces/shop/pods``."""
        if not self.namespaced:
            return self.path

        root, _, plural = self.path.rpartition("/")
        return f"{root}/namespaces/{quote(namespace, safe='')}/{plural}"


@dataclass(frozen=True)
class Discovery:
    """The resource types that an API server offers."""

    resources: tuple[Resource, ...]
    failed: Mapping[str, str]
    """The error message for each unavailable group version, such as ``metrics.k8s.io/v1beta1``."""


CONNECTION_LOST = "the connection was lost"
"""Marks the error of a ``PodProcess`` whose connection broke.

``indicates_server_loss`` searches for this constant along with PostgreSQL's own phrases. A field would not do, because
the message is passed on in errors of other classes.
"""


class PodProcess(Protocol):
    """A program running in a container."""

    def fileno(self) -> int:
        """Return the file descriptor of the program's stdout."""
        ...

    def write(self, data: bytes) -> None:
        """Write to the program's stdin."""
        ...

    def close_stdin(self) -> None:
        """Send EOF to the program."""
        ...

    def abort(self) -> None:
        """Drop the connection: readers get EOF and writers fail. Thread-safe."""
        ...

    def finish(self) -> None:
        """Check that the program succeeded and that all of its output arrived.

        Raises:
            PodProgramFailed: the program failed or its exit status is unknown. The message includes the end of stderr.
            SourceInterrupted: the output was truncated.
        """
        ...


class KubeApi(Protocol):
    """Reads and changes Kubernetes objects.

    All methods raise ``KubeUnreachable`` if there is no response and ``KubeRefused`` for an error status. Transient
    errors (429, 5xx, a lost connection) are retried a limited number of times first.

    Both errors are subclasses of ``SourceFailed``, and ``KubeExpired`` is a subclass of ``KubeRefused``.
    """

    @property
    def server(self) -> str:
        """The API server's address, for messages."""
        ...

    def get(self, path: str) -> Object:
        """Return the object at ``path``, which may include a query."""
        ...

    def discover(self) -> Discovery:
        """Return all resource types, each in one version."""
        ...

    def pages(self, path: str, *, selector: str = "") -> Iterator[Object]:
        """Yield the pages of a list, each with ``items`` and ``metadata.resourceVersion``. ``path`` may have a query.

        Raises:
            KubeExpired: the continue token expired (410), so the list is incomplete.
        """
        ...

    def create(self, path: str, obj: Object) -> Object:
        """Create an object in the collection at ``path``.

        Fails with 409 if the name is taken. After a lost response and a retry, this call may have taken the name
        itself.
        """
        ...

    def apply(
        self, path: str, obj: Object, *, dry_run: bool, take_over: bool = True, manager: str = FIELD_MANAGER
    ) -> Object:
        """Apply an object server-side. Fields that ``manager`` applied earlier and now omits are removed.

        Args:
            take_over: force conflicts with other field managers. Otherwise a conflict fails with 409 and one cause for
                each field.
        """
        ...

    def patch(self, path: str, patch: Object, *, dry_run: bool = False) -> Object:
        """Apply a JSON merge patch (RFC 7386) and return the object.

        A ``metadata.resourceVersion`` in the patch is a precondition: a mismatch fails with 409.
        """
        ...

    def delete(self, path: str, *, uid: str = "", grace: int | None = None) -> bool:
        """Delete an object and return whether it existed. Does not wait for finalizers.

        Args:
            uid: if set, an object with another UID is kept and counts as missing.
            grace: overrides a pod's grace period, in seconds. 0 removes the pod without waiting for its kubelet.
        """
        ...

    def evict(self, path: str, *, uid: str) -> bool:
        """Evict the pod with this UID and return whether it existed.

        Fails with 429, without retries, if a disruption budget forbids the eviction.
        """
        ...


class Watch(Protocol):
    """An open watch."""

    def changes(self) -> Iterator[tuple[str, Object]]:
        """Yield the type (``ADDED``, ``MODIFIED`` or ``DELETED``) and object of each event.

        The API server closes watches periodically. The caller must then list again and start a new watch.

        Raises:
            KubeUnreachable: the connection was lost or aborted.
            KubeExpired: the resource version is too old.
        """
        ...

    def abort(self) -> None:
        """Drop the connection, which makes ``changes`` fail. Thread-safe."""
        ...


class WatchableApi(KubeApi, Protocol):
    """A Kubernetes API that supports watches."""

    def watch(self, path: str, version: str) -> AbstractContextManager[Watch]:
        """Watch the collection at ``path`` for changes after the resource version ``version``."""
        ...


class PodExecutor(Protocol):
    """Runs programs in pods."""

    def execute(
        self, namespace: str, pod: str, container: str, argv: Sequence[str], *, stdin: bool = False
    ) -> AbstractContextManager[PodProcess]:
        """Start a program in a container, which must have ``sh``, ``cat`` and ``sleep``.

        Args:
            argv: must not contain secrets.
            stdin: if false, the program is terminated when the block or drkit exits. If true, the program gets EOF
                instead and must exit by itself.
        """
        ...


class KubeClient(KubeApi, PodExecutor, Protocol):
    """A Kubernetes API that can also run programs in pods."""


def is_drkit_object(obj: Object) -> bool:
    """Return whether an object belongs to drkit itself, according to its labels."""
    labels = obj.get("metadata", {}).get("labels") or {}
    return DRKIT_LABELS.items() <= labels.items()


def read_to_end(running: PodProcess, *, keep_bytes: int = 0) -> str:
    """Wait for a program, and return the start of its output. Raise as ``PodProcess.finish`` does."""
    start = b""

    with stall_timer.on_cancel(running.abort):
        while block := os.read(running.fileno(), _BLOCK_BYTES):
            start += block[: keep_bytes - len(start)]

        running.finish()

    return start.decode(errors="replace")


def rbac_hint(file: str, namespace: str = "") -> str:
    """Return the hint that says how to grant the permissions of one of the ``rbac*.yaml`` files."""
    if own_component():  # this process runs in a pod of the Helm chart, which brings its own roles
        return UPDATE_HINT

    namespace_option = f"-n {namespace} " if namespace else ""
    return f"as an administrator: kubectl apply {namespace_option}-f {RBAC_DIRECTORY}/{file}"


def get_if_exists(api: KubeApi, path: str) -> Object | None:
    """Return the object at ``path``, or ``None`` on a 404."""
    try:
        return api.get(path)
    except KubeRefused as error:
        if error.status == HTTPStatus.NOT_FOUND:
            return None
        raise


def list_items(api: KubeApi, path: str, *, selector: str = "") -> list[Object]:
    """Return the items of all pages of a list, or those that match a label selector."""
    return [item for page in api.pages(path, selector=selector) for item in page["items"]]


def list_with_kind(api: KubeApi, kind: Resource) -> list[Object]:
    """Return the result of ``list_if_served`` with ``apiVersion`` and ``kind``, which the items of a list omit."""
    return [{"apiVersion": kind.api_version, "kind": kind.kind, **item} for item in list_if_served(api, kind.path)]


def list_if_served(api: KubeApi, path: str, *, selector: str = "") -> Iterator[Object]:
    """Yield the items of a list, or nothing if the resource type does not exist."""
    try:
        for page in api.pages(path, selector=selector):
            yield from page["items"]
    except KubeRefused as error:
        if error.status != HTTPStatus.NOT_FOUND:
            raise


@dataclass(frozen=True)
class Operation:
    """An idempotent API request as a plain value. Patching or deleting a missing object counts as success.

    Attributes:
        description: the object's kind and name, for messages.
        content: the object to apply, or the merge patch.
        uid: if set, a patch or a deletion leaves a newer object with the same name unchanged. ``apply`` ignores it.
        kind: the kind that ``description`` names, for a caller that tolerates the refusal of some kinds.
    """

    verb: Literal["apply", "patch", "delete"]
    path: str
    description: str
    content: Object | None = None
    uid: str = ""
    kind: str = ""


def perform_operation(api: KubeApi, operation: Operation) -> None:
    """Send an operation to the API server. A deletion has no grace period.

    Raises:
        KubeUnreachable: the API server does not respond.
        KubeRefused: the API server rejects the request.
    """
    content = operation.content or {}

    match operation.verb:
        case "apply":
            api.apply(operation.path, content, dry_run=False)
        case "delete":
            api.delete(operation.path, uid=operation.uid, grace=0)
        case "patch":
            patch_if_exists(api, operation.path, content, uid=operation.uid)


def patch_if_exists(api: KubeApi, path: str, content: Object, *, uid: str = "") -> bool:
    """Apply a merge patch and return whether the object (with ``uid``, if given) exists."""
    if uid:
        metadata = {**content.get("metadata", {}), "uid": uid}
        content = {**content, "metadata": metadata}

    try:
        api.patch(path, content)
    except KubeRefused as error:
        # Without a uid, a conflict does not mean that the object was replaced, only that the patch failed.
        was_replaced = bool(uid) and error.status == HTTPStatus.CONFLICT
        if error.status == HTTPStatus.NOT_FOUND or was_replaced:
            return False
        raise

    return True


def force_deletion(path: str, obj: Object, description: str, *, kind: str = "") -> Iterator[Operation]:
    """Yield the operations that delete an object whose finalizers would wait for a controller or a node that is gone.

    The deletion comes first. Until then, a controller that watches the object gives its finalizer back at once.
    """
    uid = obj["metadata"].get("uid", "")
    yield Operation("delete", path, description, uid=uid, kind=kind)

    if obj["metadata"].get("finalizers"):
        yield Operation("patch", path, description, {"metadata": {"finalizers": None}}, uid, kind=kind)
