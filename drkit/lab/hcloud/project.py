"""The state of a simulated project: its resources, running actions, and queries over them."""

from __future__ import annotations

import itertools
import re
import threading
import time
from collections import defaultdict
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from drkit.clock import to_text
from drkit.errors import DrkitError
from drkit.lab import balancer
from drkit.lab.hcloud.refused import Refused, invalid, locked, not_found, not_unique
from drkit.lab.hcloud.trouble import Trouble
from drkit.topology import select

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from drkit.lab.hcloud.machines import Addresses, Machines

Raw = dict[str, Any]
Resource = tuple[str, int]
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
    "storage_boxes": "storage_box",
}
"""The singular name of each collection."""

_SIDE_BY_SIDE = 8
_NAME = r"[A-Za-z0-9]([A-Za-z0-9._-]{0,61}[A-Za-z0-9])?"
_LABEL_KEY = re.compile(rf"([a-z0-9.-]{{1,253}}/)?{_NAME}")
_LABEL_VALUE = re.compile(rf"({_NAME})?")


@dataclass
class Action:
    """An asynchronous action. ``work`` runs in a thread; on success, ``effect`` updates the project."""

    id: int
    command: str
    resources: tuple[Resource, ...]
    ready: float
    work: Callable[[], None] | None
    effect: Callable[[], None]
    after: Action | None = None
    fails: str = ""
    running: Future[None] | None = None
    status: str = "running"
    error: Raw | None = None
    started: str = field(default_factory=lambda: to_text(datetime.now(UTC)))

    def document(self) -> Raw:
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


class Project:
    """An in-memory Hetzner Cloud project. Callers must hold ``lock``."""

    def __init__(self, machines: Machines) -> None:
        self.machines = machines
        self.trouble = Trouble()
        self.lock = threading.RLock()
        self.things: dict[str, dict[int, Raw]] = {collection: {} for collection in COLLECTIONS}
        self.rrsets: dict[int, dict[str, Raw]] = defaultdict(dict)
        """The record sets of each zone, by ``name/type``."""
        self.snapshots: dict[int, dict[int, Raw]] = defaultdict(dict)
        """The snapshots of each Storage Box."""
        self.subaccounts: dict[int, dict[int, Raw]] = defaultdict(dict)
        self.passwords: dict[str, str] = {}
        """The password of each sub-account, by user name."""
        self.actions: dict[int, Action] = {}
        self.promised: dict[int, Addresses] = {}
        """The addresses of each load balancer, including unused ones."""
        self.quiet = False
        """Whether to withhold load balancer and DNS changes from the backend."""
        self.problems: list[str] = []
        self._numbers = itertools.count(1001)
        self._pool = ThreadPoolExecutor(_SIDE_BY_SIDE, "stand-in")
        # A single worker ensures that the newest configuration is applied last.
        self._traffic = ThreadPoolExecutor(1, "stand-in-traffic")
        self._told: dict[int | str, Any] = {}

    def close(self) -> None:
        """Cancel queued actions, then wait for running actions and for all load balancer and DNS updates."""
        self._pool.shutdown(cancel_futures=True)
        self._traffic.shutdown()

    def number(self) -> int:
        return next(self._numbers)

    def thing(self, collection: str, number: int) -> Raw:
        """Return a resource, or respond with 404."""
        try:
            return self.things[collection][number]
        except KeyError:
            raise not_found(f"{COLLECTIONS[collection]} with ID {number}") from None

    def add(self, collection: str, body: Mapping[str, Any], **more: Any) -> Raw:
        """Add a resource with the name and labels in ``body`` and any additional fields.

        Raises:
            ErrorResponse: the name is taken, a label is malformed, or the limit is reached.
        """
        limit = self.trouble.limits.get(collection)
        if limit is not None and len(self.things[collection]) >= limit:
            limits = {"limits": [{"name": f"{COLLECTIONS[collection]}_limit"}]}
            raise Refused(403, "resource_limit_exceeded", f"{COLLECTIONS[collection]} limit exceeded", limits)
        name = str(body.get("name") or "")
        self.see_name(collection, name)
        resource = {
            "id": self.number(),
            "name": name,
            "labels": see_labels(body.get("labels") or {}),
            "created": to_text(datetime.now(UTC)),
            "protection": {"delete": False},
            **more,
        }
        self.things[collection][resource["id"]] = resource
        return resource

    def see_name(self, collection: str, name: str, but: int = 0) -> None:
        """Raise ``ErrorResponse`` if a name is invalid or belongs to another resource."""
        if not name or (collection == "servers" and not re.fullmatch(_NAME, name)):
            raise invalid("name", "is not a valid name")
        if any(resource["name"] == name and resource_id != but for resource_id, resource in self.things[collection].items()):
            raise not_unique("name", "name")

    def start(
        self,
        command: str,
        *resources: Resource,
        effect: Callable[[], None] = lambda: None,
        work: Callable[[], None] | None = None,
        after: Action | None = None,
    ) -> Action:
        """Start an action now, or once the action ``after`` has succeeded.

        Raises:
            ErrorResponse: another action is running on one of the resources.
        """
        for resource in resources if after is None else ():
            if self.busy(resource):
                raise locked(f"{resource[0]} {resource[1]}")
        ready_at = time.monotonic() + self.trouble.seconds * (2 if after else 1)
        action = Action(self.number(), command, resources, ready_at, work, effect, after)
        action.fails = self.trouble.of_action(command)
        self.actions[action.id] = action
        self.settle()
        return action

    def busy(self, resource: Resource) -> bool:
        """Return whether an action is running on a resource."""
        return any(action.status == "running" and resource in action.resources for action in self.actions.values())

    def settle(self) -> None:
        """Start and finish the actions that are due, then sync the backend."""
        for action in list(self.actions.values()):
            if action.status == "running":
                self._settle(action)
        self._tell()

    def _settle(self, action: Action) -> None:
        if action.after is not None and action.after.status != "success":
            if action.after.status == "error":
                self._end(action, "action_failed", "the preceding action failed")
            return
        if action.fails:
            if time.monotonic() >= action.ready:
                self._end(action, action.fails, f"injected error: {action.fails}")
            return
        if action.work is not None and action.running is None:
            action.running = self._pool.submit(action.work)
        if time.monotonic() < action.ready or (action.running is not None and not action.running.done()):
            return
        error = None if action.running is None else action.running.exception()
        if error is not None:
            message = error.message if isinstance(error, DrkitError) else repr(error)
            self._end(action, "action_failed", message)
            return
        action.effect()
        action.status = "success"

    @staticmethod
    def _end(action: Action, code: str, message: str) -> None:
        action.status, action.error = "error", {"code": code, "message": message}

    def _tell(self) -> None:
        if self.quiet:
            return
        for raw in self.things["load_balancers"].values():
            services = [_service(service) for service in raw["services"]]
            targets = dict(self.behind(raw))
            arguments = (raw["id"], self.promised[raw["id"]].public, services, targets)
            self._tell_once(raw["id"], arguments, self.machines.balance)
        names = {
            (zone["name"] if rrset["name"] == "@" else f"{rrset['name']}.{zone['name']}"): [
                record["value"] for record in rrset["records"]
            ]
            for zone in self.things["zones"].values()
            for rrset in self.rrsets[zone["id"]].values()
            if rrset["type"] in {"A", "AAAA"}
        }
        self._tell_once("names", (names,), self.machines.answer)

    def _tell_once(self, key: int | str, arguments: Any, tell: Callable[..., None]) -> None:
        if self._told.get(key) != arguments:
            self._told[key] = arguments
            self._traffic.submit(self._tell_safely, key, tell, arguments)

    def _tell_safely(self, key: int | str, tell: Callable[..., None], arguments: Any) -> None:
        try:
            tell(*arguments)
        except Exception as error:  # noqa: BLE001 - recorded, and retried with the next request
            with self.lock:
                self._told.pop(key, None)
                self.problems.append(f"{key}: {error}")

    def behind(self, raw: Raw) -> Iterator[tuple[int, str]]:
        """Yield id and address of each server that a load balancer can send traffic to."""
        for target, server in itertools.product(raw["targets"], self.things["servers"].values()):
            if not is_target(target, server):
                continue
            if target.get("use_private_ip"):
                yield from ((server["id"], attachment["ip"]) for attachment in server["private_net"][:1])
            elif address := target.get("server", {}).get("ip") or (server["public_net"]["ipv4"] or {}).get("ip"):
                yield server["id"], address


def _service(raw: Mapping[str, Any]) -> balancer.Service:
    health_check = raw["health_check"]
    check = balancer.Check(health_check["interval"], health_check["timeout"], health_check["retries"])
    return balancer.Service(
        raw["listen_port"], raw["destination_port"], check, bool(raw["proxyprotocol"]), int(health_check.get("port") or 0)
    )


def is_target(target: Mapping[str, Any], server: Raw) -> bool:
    """Return whether a load balancer target selects a server."""
    if target["type"] == "server":
        return bool(target["server"]["id"] == server["id"])
    return target["type"] == "label_selector" and select.matches(target["label_selector"]["selector"], server["labels"])


def see_labels(labels: Any) -> dict[str, str]:
    """Return a copy of the labels, or raise ``ErrorResponse`` if they are malformed."""
    if not isinstance(labels, dict):
        raise invalid("labels", "is not an object")
    for key, value in labels.items():
        if not _LABEL_KEY.fullmatch(key) or not isinstance(value, str) or not _LABEL_VALUE.fullmatch(value):
            raise invalid("labels", f"{key}: {value} is not a valid label")
    return dict(labels)
