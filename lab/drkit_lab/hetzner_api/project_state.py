"""A simulated project: its resources, its running actions, and the protocol of the backend behind them.

A *resource* is stored as a JSON document. Most requests do not change it at once, but start an *action*, which the
client polls. While an action runs, its resources are locked against other actions.

No timer drives the project. Each request calls ``advance``, which finishes the actions that are due, and *syncs* the
backend: it passes on the firewalls, load balancers and DNS records that have changed.
"""

from __future__ import annotations

import itertools
import math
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
from drkit.target.providers.hetzner.project import selector_matches
from drkit_lab.hetzner_api.error_responses import (
    ErrorResponse,
    FailedHost,
    InjectedErrors,
    invalid_input,
    locked,
    not_found,
    not_unique,
)
from drkit_lab.routing_config import HaproxyCheck, HaproxyService

Document = dict[str, Any]
Query = Mapping[str, list[str]]
"""The parameters of a URL, such as ``{"id": ["1001", "1002"]}``."""
ResourceRef = tuple[str, int]
"""The type and ID of a resource that an action affects, such as ``("server", 1001)``."""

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

DEFAULT_PAGE_SIZE = 25
_MAX_PAGE_SIZE = 50
_FILTER_FIELDS = ("name", "status", "type", "architecture", "mode", "username")

POWER_ACTIONS = {"poweron": "start_server", "poweroff": "stop_server", "reset": "reset_server"}
"""The name of the action that each command starts."""

_FIRST_ID = 1001
_MAX_WORKERS = 8

_NAME = r"[A-Za-z0-9]([A-Za-z0-9._-]{0,61}[A-Za-z0-9])?"
"""Up to 63 characters that start and end with a letter or digit."""
_LABEL_KEY = re.compile(rf"([a-z0-9.-]{{1,253}}/)?{_NAME}")
"""A name with an optional domain, such as ``example.com/role``."""
_LABEL_VALUE = re.compile(rf"({_NAME})?")


@dataclass(frozen=True)
class ReservedAddresses:
    """The IPv4 addresses of a Hetzner server or load balancer, and its IPv6 network if it has one."""

    public: str
    private: str
    ipv6_network: str | None = None


@dataclass(frozen=True)
class BackendServerSpec:
    """A Hetzner server for the backend to create. ``user_data`` is its input for cloud-init, or empty."""

    id: int
    name: str
    addresses: ReservedAddresses
    authorized_keys: tuple[str, ...]
    user_data: str
    labels: Mapping[str, str]
    network_ids: tuple[int, ...] = ()


@dataclass(frozen=True)
class AppliedFirewalls:
    """The public addresses and ranges of a Hetzner server, and the rules of all firewalls that apply to it."""

    addresses: tuple[str, ...]
    rules: tuple[Document, ...]


@dataclass
class SimulatedAction:
    """An asynchronous action.

    Attributes:
        ready_at: the earliest time at which the action can succeed, in monotonic seconds.
        work: calls the backend. It runs in a thread, without the project's lock.
        effect: updates the project once the work has succeeded. It runs under the lock.
        after: an action that must succeed before this one starts.
        injected_error: an error code to fail with, in place of the work and the effect. Empty for none.
        future: the result of ``work``, once that has been submitted.
        status: ``running``, ``success`` or ``error``.
    """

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
        """Return the action as the API shows it."""
        is_running = self.status == "running"

        return {
            "id": self.id,
            "command": self.command,
            "status": self.status,
            "progress": 0 if is_running else 100,
            "started": self.started,
            "finished": None if is_running else self.started,
            "resources": [{"type": kind, "id": resource_id} for kind, resource_id in self.resources],
            "error": self.error,
        }

    def fail(self, code: str, message: str) -> None:
        self.status = "error"
        self.error = {"code": code, "message": message}


class CloudBackend(Protocol):
    """The infrastructure of one project.

    Calls for different Hetzner servers may be concurrent, and calls for the same one are sequential. Methods raise
    ``DrkitError`` on failure, which fails the API action.
    """

    updates_traffic_at_once: bool
    """Whether load balancers and DNS change within the request. Otherwise a thread changes them soon after it."""

    def reserve(self, name: str) -> ReservedAddresses:
        """Reserve unused addresses for a Hetzner server or load balancer."""
        ...

    def create(self, spec: BackendServerSpec) -> None:
        """Create a Hetzner server without starting it."""
        ...

    def start(self, server_id: int) -> None:
        """Power a Hetzner server on."""
        ...

    def stop(self, server_id: int) -> None:
        """Cut a Hetzner server's power."""
        ...

    def rename(self, server_id: int, name: str) -> None:
        """Rename a Hetzner server without changing its hostname."""
        ...

    def readdress(self, server_id: int, address: str, network_ids: tuple[int, ...]) -> bool:
        """Give a Hetzner server that is off an address in these networks. Return whether that is its public one too."""
        ...

    def remove(self, server_id: int) -> None:
        """Delete a Hetzner server and its disks."""
        ...

    def set_firewalls(self, servers: Mapping[int, AppliedFirewalls]) -> None:
        """Replace all firewalls. A Hetzner server whose ID is missing has none."""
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
        """The resources of each collection, by ID."""
        self.rrsets: dict[int, dict[str, Document]] = defaultdict(dict)
        """The record sets of each zone, by ``name/type``."""
        self.snapshots: dict[int, dict[int, Document]] = defaultdict(dict)
        """The snapshots of each Storage Box, by ID."""
        self.subaccounts: dict[int, dict[int, Document]] = defaultdict(dict)
        """The sub-accounts of each Storage Box, by ID."""
        self.reserved_addresses: dict[int, ReservedAddresses] = {}
        """The addresses of each load balancer, including unused ones."""
        self._ids = itertools.count(_FIRST_ID)

        self.actions: dict[int, SimulatedAction] = {}
        self._action_pool = ThreadPoolExecutor(max_workers=_MAX_WORKERS, thread_name_prefix="stand-in")

        self.sync_paused = False
        """Whether to withhold changes of firewalls, load balancers and DNS from the backend."""
        self.sync_errors: list[str] = []
        self._synced_firewalls: dict[int, AppliedFirewalls] = {}
        self._synced_arguments: dict[int | str, Any] = {}
        """What the backend was last given: for each load balancer by its ID, and for DNS under ``names``."""
        # A single worker ensures that the newest configuration is applied last.
        self._sync_pool = ThreadPoolExecutor(max_workers=1, thread_name_prefix="stand-in-traffic")

    def close(self) -> None:
        """Cancel queued actions, then wait for running actions and for all load balancer and DNS updates."""
        self._action_pool.shutdown(cancel_futures=True)
        self._sync_pool.shutdown()

    def next_id(self) -> int:
        """Return an ID that is unique among all resources and actions of the project."""
        return next(self._ids)

    def get_resource(self, collection: str, resource_id: int) -> Document:
        """Return a resource, or raise ``ErrorResponse`` with status 404."""
        try:
            return self.resources[collection][resource_id]
        except KeyError:
            raise not_found(f"{COLLECTIONS[collection]} with ID {resource_id}") from None

    def add(self, collection: str, body: Mapping[str, Any], **fields: Any) -> Document:
        """Add a resource with the name and labels in ``body`` and any additional fields. Return the stored document.

        Raises:
            ErrorResponse: the name is invalid or taken, a label is malformed, or the limit is reached.
        """
        limit = self.injected.limits.get(collection)
        if limit is not None and len(self.resources[collection]) >= limit:
            kind = COLLECTIONS[collection]
            details = {"limits": [{"name": f"{kind}_limit"}]}
            raise ErrorResponse(403, "resource_limit_exceeded", f"{kind} limit exceeded", details)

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
        """Raise ``ErrorResponse`` if a name is invalid, or belongs to a resource other than ``own_id``."""
        is_invalid_hostname = collection == "servers" and not re.fullmatch(_NAME, name)
        if not name or is_invalid_hostname:
            raise invalid_input("name", "is not a valid name")

        for resource_id, resource in self.resources[collection].items():
            if resource["name"] == name and resource_id != own_id:
                raise not_unique("name", "name")

    def start_action(
        self,
        command: str,
        *resources: ResourceRef,
        effect: Callable[[], None] = lambda: None,
        work: Callable[[], None] | None = None,
        after: SimulatedAction | None = None,
    ) -> SimulatedAction:
        """Start an action now, or once the action ``after`` has succeeded. ``SimulatedAction`` explains the arguments.

        Raises:
            ErrorResponse: the action is to start now, but another action is running on one of the resources.
        """
        if after is None:
            self.require_unlocked(*resources)
            seconds = self.injected.seconds
        else:
            # The time counts from now, so it includes the duration of the preceding action.
            seconds = 2 * self.injected.seconds

        server_ids = [resource_id for kind, resource_id in resources if kind == "server"]
        host_errors = [self.host_error(server_id, command) for server_id in server_ids]

        action = SimulatedAction(
            id=self.next_id(),
            command=command,
            resources=resources,
            ready_at=time.monotonic() + seconds,
            work=work,
            effect=effect,
            after=after,
            injected_error=next(filter(None, host_errors), "") or self.injected.action_error(command),
        )
        self.actions[action.id] = action

        self.advance()
        return action

    def fail_host(self, server_id: int, failure: FailedHost) -> None:
        """Let the host of a Hetzner server fail. The server stops answering, but its status stays ``running``."""
        self.injected.failed_hosts[server_id] = failure
        self.backend.stop(server_id)

    def recover_host(self, server_id: int) -> None:
        """Revert ``fail_host``. The Hetzner server boots again."""
        del self.injected.failed_hosts[server_id]
        self.backend.start(server_id)

    def host_error(self, server_id: int, command: str) -> str:
        """Return the error code with which a command fails because of the server's host, or an empty string.

        Raises:
            ErrorResponse: the host has failed, and the server is locked.
        """
        failure = self.injected.failed_hosts.get(server_id)
        if failure is None or not (failure.blocks_changes or command in POWER_ACTIONS.values()):
            return ""

        if failure.is_locked:
            raise locked(f"server {server_id}")
        return "action_failed"

    def require_unlocked(self, *resources: ResourceRef) -> None:
        """Raise ``ErrorResponse`` if an action is running on one of the resources."""
        for resource in resources:
            if any(action.status == "running" and resource in action.resources for action in self.actions.values()):
                kind, resource_id = resource
                raise locked(f"{kind} {resource_id}")

    def advance(self) -> None:
        """Start and finish the actions that are due, then sync the backend."""
        for action in list(self.actions.values()):
            if action.status == "running":
                self._advance_action(action)

        self._sync_backend()

    def _advance_action(self, action: SimulatedAction) -> None:
        """Take a running action as far as it can go without waiting."""
        if action.after is not None and action.after.status != "success":
            if action.after.status == "error":
                action.fail("action_failed", "the preceding action failed")
            return

        if action.injected_error:
            if time.monotonic() >= action.ready_at:
                action.fail(action.injected_error, f"injected error: {action.injected_error}")
            return

        if action.work is not None and action.future is None:
            action.future = self._action_pool.submit(action.work)

        is_working = action.future is not None and not action.future.done()
        if is_working or time.monotonic() < action.ready_at:
            return

        error = None if action.future is None else action.future.exception()
        if error is not None:
            message = error.message if isinstance(error, DrkitError) else repr(error)
            action.fail("action_failed", message)
            return

        action.effect()
        action.status = "success"

    def _sync_backend(self) -> None:
        if self.sync_paused:
            return

        # No thread does this, because the rules must be in force when their action has succeeded.
        firewalls = dict(self._applied_firewalls())
        if firewalls != self._synced_firewalls:
            self.backend.set_firewalls(firewalls)
            self._synced_firewalls = firewalls

        for balancer in self.resources["load_balancers"].values():
            services = [_haproxy_service(service) for service in balancer["services"]]
            targets = dict(self.target_addresses(balancer))
            address = self.reserved_addresses[balancer["id"]].public

            arguments = (balancer["id"], address, services, targets)
            self._sync_if_changed(balancer["id"], self.backend.configure_balancer, arguments)

        self._sync_if_changed("names", self.backend.set_dns_records, arguments=(self._dns_addresses(),))

    def _applied_firewalls(self) -> Iterator[tuple[int, AppliedFirewalls]]:
        for server in self.resources["servers"].values():
            firewalls = [
                firewall
                for firewall in self.resources["firewalls"].values()
                if any(is_target(target, server) for target in firewall["applied_to"])
            ]

            if firewalls:
                rules = tuple(rule for firewall in firewalls for rule in firewall["rules"])
                yield server["id"], AppliedFirewalls(self._public_addresses(server), rules)

    def _public_addresses(self, server: Document) -> tuple[str, ...]:
        public_net = server["public_net"]
        primary_ips = [public_net[family] for family in ("ipv4", "ipv6") if public_net[family]]
        floating_ips = [entry for entry in self.resources["floating_ips"].values() if entry["server"] == server["id"]]

        return tuple(entry["ip"] for entry in (*primary_ips, *floating_ips))

    def _dns_addresses(self) -> dict[str, list[str]]:
        """Return the A and AAAA records of all zones, such as ``{"www.shop.example": ["192.0.2.1"]}``."""
        addresses: dict[str, list[str]] = {}
        for zone in self.resources["zones"].values():
            for rrset in self.rrsets[zone["id"]].values():
                if rrset["type"] not in {"A", "AAAA"}:
                    continue

                is_apex = rrset["name"] == "@"
                name = zone["name"] if is_apex else f"{rrset['name']}.{zone['name']}"
                addresses.setdefault(name, []).extend(record["value"] for record in rrset["records"])

        return addresses

    def _sync_if_changed(self, key: int | str, update: Callable[..., None], arguments: Any) -> None:
        """Run or queue ``update(*arguments)``, unless the last call for ``key`` had the same arguments."""
        if self._synced_arguments.get(key) == arguments:
            return

        self._synced_arguments[key] = arguments
        if self.backend.updates_traffic_at_once:
            self._run_sync(key, update, arguments)
        else:
            self._sync_pool.submit(self._run_sync, key, update, arguments)

    def _run_sync(self, key: int | str, update: Callable[..., None], arguments: Any) -> None:
        try:
            update(*arguments)
        except Exception as error:  # noqa: BLE001 - recorded, and retried with the next request
            with self.lock:
                self._synced_arguments.pop(key, None)
                self.sync_errors.append(f"{key}: {error}")

    def remove_balancer(self, balancer_id: int) -> None:
        """Remove a load balancer from the backend, after the queued updates, one of which may still be creating it.

        This waits for them, so call it without ``lock``, as the work of an action.
        """
        self._sync_pool.submit(self.backend.remove_balancer, balancer_id).result()

    def target_addresses(self, balancer: Document) -> Iterator[tuple[int, str]]:
        """Yield the ID and address of each Hetzner server that a load balancer can send traffic to."""
        for target, server in itertools.product(balancer["targets"], self.resources["servers"].values()):
            if not is_target(target, server):
                continue

            if address := _target_address(target, server):
                yield server["id"], address


def _target_address(target: Document, server: Document) -> str | None:
    """Return the address at which a target reaches a Hetzner server, or None if it has no such address."""
    if target.get("use_private_ip"):
        attachments = server["private_net"]
        return str(attachments[0]["ip"]) if attachments else None

    if explicit_address := target.get("server", {}).get("ip"):
        return str(explicit_address)

    ipv4: Document = server["public_net"]["ipv4"] or {}
    return ipv4.get("ip")


def _haproxy_service(service: Mapping[str, Any]) -> HaproxyService:
    check = service["health_check"]

    return HaproxyService(
        listen=service["listen_port"],
        destination=service["destination_port"],
        check=HaproxyCheck(interval=check["interval"], timeout=check["timeout"], retries=check["retries"]),
        proxy=bool(service["proxyprotocol"]),
        check_port=int(check.get("port") or 0),
    )


def is_target(target: Mapping[str, Any], server: Document) -> bool:
    """Return whether a target of a load balancer or a firewall selects a Hetzner server."""
    if target["type"] == "server":
        return bool(target["server"]["id"] == server["id"])
    if target["type"] == "label_selector":
        return selector_matches(target["label_selector"]["selector"], server["labels"])
    return False


def validate_labels(labels: Any) -> dict[str, str]:
    """Return the labels in a new dictionary, or raise ``ErrorResponse`` if they are malformed."""
    if not isinstance(labels, dict):
        raise invalid_input("labels", "is not an object")

    for key, value in labels.items():
        value_is_valid = isinstance(value, str) and _LABEL_VALUE.fullmatch(value) is not None
        if not _LABEL_KEY.fullmatch(key) or not value_is_valid:
            raise invalid_input("labels", f"{key}: {value} is not a valid label")

    return dict(labels)


def list_response(collection: str, resources: Iterable[Document], query: Query) -> Document:
    """Return the requested page of the resources that match a query, such as ``{"servers": […], "meta": …}``.

    Raises:
        ErrorResponse: ``page`` or ``per_page`` is invalid.
    """
    matching = [resource for resource in resources if matches_query(resource, query)]

    try:
        page = int(query_value(query, "page", default="1"))
        page_size = int(query_value(query, "per_page", default=str(DEFAULT_PAGE_SIZE)))
    except ValueError as error:
        raise invalid_input("page", "is not a number") from error

    if page < 1 or not 1 <= page_size <= _MAX_PAGE_SIZE:
        raise invalid_input("per_page", f"must be between 1 and {_MAX_PAGE_SIZE}")

    last_page = max(1, math.ceil(len(matching) / page_size))
    pagination = {
        "page": page,
        "per_page": page_size,
        "previous_page": page - 1 if page > 1 else None,
        "next_page": page + 1 if page < last_page else None,
        "last_page": last_page,
        "total_entries": len(matching),
    }

    start = (page - 1) * page_size
    return {collection: matching[start : start + page_size], "meta": {"pagination": pagination}}


def matches_query(resource: Document, query: Query) -> bool:
    """Return whether the filters of a query select a resource."""
    for name in _FILTER_FIELDS:
        if name in query and resource.get(name) not in query[name]:
            return False

    return selector_matches(query_value(query, "label_selector"), resource.get("labels") or {})


def query_value(query: Query, name: str, default: str = "") -> str:
    """Return the first value of a parameter."""
    return query[name][0] if name in query else default
