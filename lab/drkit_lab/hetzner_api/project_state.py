"""A simulated project: its resources, its running actions, and the protocol of the backend behind them."""

from __future__ import annotations

import itertools
import re
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any, Protocol

from drkit.common.clock import format_timestamp
from drkit.common.errors import DrkitError
from drkit.providers.hetzner.project import selector_matches
from drkit_lab import routing_config
from drkit_lab.hetzner_api.error_responses import (
    ErrorResponse,
    InjectedErrors,
    invalid_input,
    locked,
    not_found,
    not_unique,
)
from drkit_lab.routing_config import HaproxyService

Document = dict[str, Any]
ResourceRef = tuple[str, int]
"""The type and ID of a resource that an action affects."""

COLLECTIONS = {
    "servers": "server",
    "load_balancers": "load_balancer",
    "networks": "network",
    "firewalls": "firewall",
    "floating_ips": "floating_ip",
    "primary_ips": "primary_ip",
    "placement_groups": "placement_group",
    "ssh_keys": "ssh_key",
    "zones": "zone",
    "volumes": "volume",
    "certificates": "certificate",
    "storage_boxes": "storage_box",
}
"""The singular name of each collection."""

_MAX_WORKERS = 8
_NAME = r"[A-Za-z0-9]([A-Za-z0-9._-]{0,61}[A-Za-z0-9])?"
_LABEL_KEY = re.compile(rf"([a-z0-9.-]{{1,253}}/)?{_NAME}")
_LABEL_VALUE = re.compile(rf"({_NAME})?")


@dataclass
class SimulatedAction:
    """An asynchronous action. ``work`` runs in a thread; on success, ``effect`` updates the project."""

    id: int
    command: str
    resources: tuple[ResourceRef, ...]
    ready_at: float
    work: Callable[[], None] | None
    effect: Callable[[], None]
    after: SimulatedAction | None = None
    injected_error: str = ""
    future: Future[None] | None = None
    status: str = "running"
    error: Document | None = None
    started: str = field(default_factory=lambda: format_timestamp(datetime.now(UTC)))

    def document(self) -> Document:
        return {
            "id": self.id,
            "command": self.command,
            "status": self.status,
            "progress": 100 if self.status != "running" else 0,
            "started": self.started,
            "finished": None if self.status == "running" else self.started,
            "resources": [{"type": kind, "id": resource_id} for kind, resource_id in self.resources],
            "error": self.error,
        }


class CloudBackend(Protocol):
    """The infrastructure of one project.

    Calls for different servers may be concurrent; calls for one server are sequential. Methods raise ``DrkitError`` on
    failure, which fails the API action.
    """

    def reserve(self, name: str) -> ReservedAddresses:
        """Reserve unused addresses for a server or load balancer."""
        ...

    def create(self, spec: BackendServerSpec) -> None:
        """Create a server without starting it."""
        ...

    def start(self, server_id: int) -> None:
        """Power a server on."""
        ...

    def stop(self, server_id: int) -> None:
        """Cut a server's power."""
        ...

    def rename(self, server_id: int, name: str) -> None:
        """Rename a server without changing its hostname."""
        ...

    def remove(self, server_id: int) -> None:
        """Delete a server and its disks."""
        ...

    def configure_balancer(
        self, balancer_id: int, address: str, services: Sequence[HaproxyService], targets: Mapping[int, str]
    ) -> None:
        """Create or update a load balancer at its reserved address. ``targets`` maps server IDs to addresses."""
        ...

    def remove_balancer(self, balancer_id: int) -> None:
        """Delete a load balancer."""
        ...

    def health(self, balancer_id: int) -> Mapping[tuple[int, int], bool]:
        """Return the health of each target by server ID and listening port. Unchecked targets are omitted."""
        ...

    def set_dns_records(self, records: Mapping[str, Sequence[str]]) -> None:
        """Replace all DNS records with a mapping of names to addresses."""
        ...


class SimulatedProject:
    """An in-memory Hetzner Cloud project. Callers must hold ``lock``."""

    def __init__(self, backend: CloudBackend) -> None:
        self.backend = backend
        self.injected = InjectedErrors()
        self.lock = threading.RLock()
        self.resources: dict[str, dict[int, Document]] = {collection: {} for collection in COLLECTIONS}
        self.rrsets: dict[int, dict[str, Document]] = defaultdict(dict)
        """The record sets of each zone, by ``name/type``."""
        self.snapshots: dict[int, dict[int, Document]] = defaultdict(dict)
        """The snapshots of each Storage Box."""
        self.subaccounts: dict[int, dict[int, Document]] = defaultdict(dict)
        self.actions: dict[int, SimulatedAction] = {}
        self.reserved_addresses: dict[int, ReservedAddresses] = {}
        """The addresses of each load balancer, including unused ones."""
        self.sync_paused = False
        """Whether to withhold load balancer and DNS changes from the backend."""
        self.sync_errors: list[str] = []
        self._ids = itertools.count(1001)
        self._pool = ThreadPoolExecutor(_MAX_WORKERS, "stand-in")
        # A single worker ensures that the newest configuration is applied last.
        self._sync_pool = ThreadPoolExecutor(1, "stand-in-traffic")
        self._synced: dict[int | str, Any] = {}

    def close(self) -> None:
        """Cancel queued actions, then wait for running actions and for all load balancer and DNS updates."""
        self._pool.shutdown(cancel_futures=True)
        self._sync_pool.shutdown()

    def next_id(self) -> int:
        return next(self._ids)

    def get_resource(self, collection: str, resource_id: int) -> Document:
        """Return a resource, or respond with 404."""
        try:
            return self.resources[collection][resource_id]
        except KeyError:
            raise not_found(f"{COLLECTIONS[collection]} with ID {resource_id}") from None

    def add(self, collection: str, body: Mapping[str, Any], **fields: Any) -> Document:
        """Add a resource with the name and labels in ``body`` and any additional fields.

        Raises:
            ErrorResponse: the name is taken, a label is malformed, or the limit is reached.
        """
        limit = self.injected.limits.get(collection)
        if limit is not None and len(self.resources[collection]) >= limit:
            limits = {"limits": [{"name": f"{COLLECTIONS[collection]}_limit"}]}
            raise ErrorResponse(403, "resource_limit_exceeded", f"{COLLECTIONS[collection]} limit exceeded", limits)
        name = str(body.get("name") or "")
        self.check_name(collection, name)
        resource = {
            "id": self.next_id(),
            "name": name,
            "labels": validate_labels(body.get("labels") or {}),
            "created": format_timestamp(datetime.now(UTC)),
            "protection": {"delete": False},
            **fields,
        }
        self.resources[collection][resource["id"]] = resource
        return resource

    def check_name(self, collection: str, name: str, own_id: int = 0) -> None:
        """Raise ``ErrorResponse`` if a name is invalid or belongs to another resource."""
        if not name or (collection == "servers" and not re.fullmatch(_NAME, name)):
            raise invalid_input("name", "is not a valid name")
        if any(
            resource["name"] == name and resource_id != own_id
            for resource_id, resource in self.resources[collection].items()
        ):
            raise not_unique("name", "name")

    def start_action(
        self,
        command: str,
        *resources: ResourceRef,
        effect: Callable[[], None] = lambda: None,
        work: Callable[[], None] | None = None,
        after: SimulatedAction | None = None,
    ) -> SimulatedAction:
        """Start an action now, or once the action ``after`` has succeeded.

        Raises:
            ErrorResponse: another action is running on one of the resources.
        """
        for resource in resources if after is None else ():
            if self.is_busy(resource):
                raise locked(f"{resource[0]} {resource[1]}")
        ready_at = time.monotonic() + self.injected.seconds * (2 if after else 1)
        action = SimulatedAction(self.next_id(), command, resources, ready_at, work, effect, after)
        action.injected_error = self.injected.action_error(command)
        self.actions[action.id] = action
        self.advance()
        return action

    def is_busy(self, resource: ResourceRef) -> bool:
        """Return whether an action is running on a resource."""
        return any(action.status == "running" and resource in action.resources for action in self.actions.values())

    def advance(self) -> None:
        """Start and finish the actions that are due, then sync the backend."""
        for action in list(self.actions.values()):
            if action.status == "running":
                self._advance_action(action)
        self._sync_backend()

    def _advance_action(self, action: SimulatedAction) -> None:
        if action.after is not None and action.after.status != "success":
            if action.after.status == "error":
                self._fail(action, "action_failed", "the preceding action failed")
            return
        if action.injected_error:
            if time.monotonic() >= action.ready_at:
                self._fail(action, action.injected_error, f"injected error: {action.injected_error}")
            return
        if action.work is not None and action.future is None:
            action.future = self._pool.submit(action.work)
        if time.monotonic() < action.ready_at or (action.future is not None and not action.future.done()):
            return
        error = None if action.future is None else action.future.exception()
        if error is not None:
            message = error.message if isinstance(error, DrkitError) else repr(error)
            self._fail(action, "action_failed", message)
            return
        action.effect()
        action.status = "success"

    @staticmethod
    def _fail(action: SimulatedAction, code: str, message: str) -> None:
        action.status = "error"
        action.error = {"code": code, "message": message}

    def _sync_backend(self) -> None:
        if self.sync_paused:
            return
        for balancer in self.resources["load_balancers"].values():
            services = [_haproxy_service(service) for service in balancer["services"]]
            targets = dict(self.target_addresses(balancer))
            arguments = (balancer["id"], self.reserved_addresses[balancer["id"]].public, services, targets)
            self._sync_if_changed(balancer["id"], arguments, self.backend.configure_balancer)
        names: dict[str, list[str]] = {}
        for zone in self.resources["zones"].values():
            for rrset in self.rrsets[zone["id"]].values():
                if rrset["type"] in {"A", "AAAA"}:
                    name = zone["name"] if rrset["name"] == "@" else f"{rrset['name']}.{zone['name']}"
                    names.setdefault(name, []).extend(record["value"] for record in rrset["records"])
        self._sync_if_changed("names", (names,), self.backend.set_dns_records)

    def _sync_if_changed(self, key: int | str, arguments: Any, update: Callable[..., None]) -> None:
        if self._synced.get(key) != arguments:
            self._synced[key] = arguments
            self._sync_pool.submit(self._run_sync, key, update, arguments)

    def _run_sync(self, key: int | str, update: Callable[..., None], arguments: Any) -> None:
        try:
            update(*arguments)
        except Exception as error:  # noqa: BLE001 - recorded, and retried with the next request
            with self.lock:
                self._synced.pop(key, None)
                self.sync_errors.append(f"{key}: {error}")

    def target_addresses(self, balancer: Document) -> Iterator[tuple[int, str]]:
        """Yield the ID and address of each server that a load balancer can send traffic to."""
        for target, server in itertools.product(balancer["targets"], self.resources["servers"].values()):
            if not is_target(target, server):
                continue
            if target.get("use_private_ip"):
                yield from ((server["id"], attachment["ip"]) for attachment in server["private_net"][:1])
            elif address := target.get("server", {}).get("ip") or (server["public_net"]["ipv4"] or {}).get("ip"):
                yield server["id"], address


def _haproxy_service(service: Mapping[str, Any]) -> routing_config.HaproxyService:
    health_check = service["health_check"]
    check = routing_config.HaproxyCheck(health_check["interval"], health_check["timeout"], health_check["retries"])
    return routing_config.HaproxyService(
        service["listen_port"],
        service["destination_port"],
        check,
        proxy=bool(service["proxyprotocol"]),
        check_port=int(health_check.get("port") or 0),
    )


def is_target(target: Mapping[str, Any], server: Document) -> bool:
    """Return whether a load balancer target selects a server."""
    if target["type"] == "server":
        return bool(target["server"]["id"] == server["id"])
    return target["type"] == "label_selector" and selector_matches(
        target["label_selector"]["selector"], server["labels"]
    )


def validate_labels(labels: Any) -> dict[str, str]:
    """Return a copy of the labels, or raise ``ErrorResponse`` if they are malformed."""
    if not isinstance(labels, dict):
        raise invalid_input("labels", "is not an object")
    for key, value in labels.items():
        if not _LABEL_KEY.fullmatch(key) or not isinstance(value, str) or not _LABEL_VALUE.fullmatch(value):
            raise invalid_input("labels", f"{key}: {value} is not a valid label")
    return dict(labels)


def paginate(resources: Iterable[Document], query: Mapping[str, list[str]]) -> tuple[list[Document], Document]:
    """Return the requested page of the resources that match a query, and the response's ``meta``.

    Raises:
        ErrorResponse: ``page`` or ``per_page`` is invalid.
    """
    selected = [resource for resource in resources if matches_query(resource, query)]
    try:
        page, size = (int(query.get(name, [default])[0]) for name, default in (("page", "1"), ("per_page", "25")))
    except ValueError as error:
        raise invalid_input("page", "is not a number") from error
    if page < 1 or not 1 <= size <= 50:  # noqa: PLR2004 - the API's maximum
        raise invalid_input("per_page", "must be between 1 and 50")
    last = max(1, -(-len(selected) // size))
    meta = {
        "page": page,
        "per_page": size,
        "previous_page": page - 1 if page > 1 else None,
        "next_page": page + 1 if page < last else None,
        "last_page": last,
        "total_entries": len(selected),
    }
    return selected[(page - 1) * size : page * size], {"pagination": meta}


def matches_query(resource: Document, query: Mapping[str, list[str]]) -> bool:
    """Return whether the filters of a query select a resource."""
    for name in ("name", "status", "type", "architecture", "mode", "username"):
        if name in query and resource.get(name) not in query[name]:
            return False
    selector = query.get("label_selector", [""])[0]
    return selector_matches(selector, resource.get("labels") or {})


@dataclass(frozen=True)
class ReservedAddresses:
    """The addresses of a server or load balancer."""

    public: str
    private: str
    ipv6_network: str | None = None


@dataclass(frozen=True)
class BackendServerSpec:
    """A server for the backend to create."""

    id: int
    name: str
    addresses: ReservedAddresses
    authorized_keys: tuple[str, ...]
    user_data: str
    labels: Mapping[str, str]
