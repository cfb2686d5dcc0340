"""Control of server power and load balancer targets in a Hetzner Cloud project, for drills."""

from __future__ import annotations

import json
import shlex
from collections.abc import Collection, Iterator
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from drkit.common.errors import ProviderFailed
from drkit.common.progress import Reporter
from drkit.providers.base import TargetHealth
from drkit.providers.hetzner import load_balancer, servers
from drkit.providers.hetzner.cloud_api import HetznerApi, ResourceClient, find_by_name, kind_name, parsing_responses
from drkit.providers.power_control import (
    POWER_TIMEOUT_SECONDS,
    BalancerAttachment,
    BalancerCheck,
    PowerControlSpec,
    ProviderRevert,
    RemoteRevertScript,
)

if TYPE_CHECKING:
    from hcloud.load_balancers import BoundLoadBalancer
    from hcloud.servers import BoundServer


_Model = TypeVar("_Model")
_DIRECT_TARGET_TYPES = frozenset({"server", "ip"})
# The token is read from a file, so it never appears in the process list.
_REQUEST_FUNCTION = """
request() {
    curl --silent --show-error --max-time 30 --header @header --header 'Content-Type: application/json' "$@" >response
}
"""
# A pending action may be the power-off itself, so the status "running" counts only after all actions have finished.
_POWER_ON_SCRIPT = """
for _ in 1 2 3 4 5 6 7 8 9 10 11 12; do
    request {url}'/actions?status=running'
    if grep -q '"actions"' response && ! grep -Eq '"status": ?"running"' response; then
        request {url}
        if grep -Eq '"status": ?"running"' response; then return 0; fi
        request --request POST {url}/actions/poweron
    fi
    sleep 5
done
return 1
"""
_ATTACH_SCRIPT = """
request --request POST --data {body} {url}/actions/add_target
grep -q -e '"command": *"add_target"' -e {already} response || return 1
"""


class HetznerPower:
    """``PowerControl`` through the Hetzner Cloud API.

    Args:
        token: an API token with read and write permission.
        timeout: seconds to wait for a busy API or an action.
        pause: seconds between polls.
    """

    name = "Hetzner"

    def __init__(
        self,
        token: str,
        endpoint: str,
        reporter: Reporter,
        *,
        timeout: float = POWER_TIMEOUT_SECONDS,
        pause: float = 1.0,
    ) -> None:
        self._api = HetznerApi(token, endpoint, reporter, timeout=timeout, pause=pause)
        self._token = token
        self._endpoint = endpoint

    def has_server(self, server: str) -> bool:
        with parsing_responses():
            return find_by_name(self._api.client.servers, server) is not None

    def addresses(self, server: str) -> frozenset[str]:
        with parsing_responses():
            return servers.all_addresses(self._server(server))

    def is_off(self, server: str) -> bool:
        with parsing_responses():
            return self._server(server).status == "off"

    def power_off(self, server: str) -> None:
        with parsing_responses():
            servers.power_off(self._api, self._server(server))

    def power_on(self, server: str) -> bool:
        with parsing_responses():
            bound = self._server(server)
            self._api.wait_until(
                f"an action on {server} is still running", lambda: not bound.get_actions(status=["running"])
            )
            bound.reload()
            was_off = bound.status != "running"
            if was_off:
                self._api.wait_for_actions([bound.power_on()])
            return was_off

    def attachments(self, server: str) -> tuple[BalancerAttachment, ...]:
        with parsing_responses():
            bound = self._server(server)
            return tuple(
                BalancerAttachment(str(balancer.name), load_balancer.target_body(target))
                for balancer in self._api.client.load_balancers.get_all()
                for target in load_balancer.read_targets(self._api, balancer)
                if target.kind in _DIRECT_TARGET_TYPES and load_balancer.routes_to(target, bound)
            )

    def detach(self, attachment: BalancerAttachment) -> None:
        with parsing_responses():
            load_balancer.remove_target(
                self._api, self._balancer(attachment), load_balancer.parse_target(attachment.target)
            )

    def attach(self, attachment: BalancerAttachment) -> None:
        with parsing_responses():
            load_balancer.add_target(
                self._api, self._balancer(attachment), load_balancer.parse_target(attachment.target)
            )

    def target_health(self, server_names: Collection[str]) -> tuple[TargetHealth, ...]:
        with parsing_responses():
            client = self._api.client
            named = [server for server in client.servers.get_all() if server.name in server_names]
            targets = [target for balancer in client.load_balancers.get_all() for target in balancer.targets or ()]
            return tuple(load_balancer.health_of(targets, named))

    def health_checks(self, server_names: Collection[str]) -> tuple[BalancerCheck, ...]:
        with parsing_responses():
            client = self._api.client
            named = [server for server in client.servers.get_all() if server.name in server_names]
            return tuple(
                check for balancer in client.load_balancers.get_all() for check in self._checks(balancer, named)
            )

    def set_health_check(self, check: BalancerCheck) -> None:
        timing = {"interval": int(check.interval), "timeout": int(check.timeout), "retries": int(check.retries)}
        with parsing_responses():
            balancer = _require(self._api.client.load_balancers, check.balancer)
            current = self._services(balancer)[check.port]["health_check"]
            settings = {key: value for key, value in current.items() if value is not None} | timing
            path = f"/load_balancers/{balancer.id}/actions/update_service"
            self._api.run_action(
                partial(self._api.post_raw, path, {"listen_port": check.port, "health_check": settings})
            )

    def revert_script(self, revert: ProviderRevert) -> RemoteRevertScript | None:
        with parsing_responses():
            body = "".join(self._script_steps(revert))
        return RemoteRevertScript(_REQUEST_FUNCTION + body, f"Authorization: Bearer {self._token}\n", self._endpoint)

    def spec(self) -> PowerControlSpec:
        return PowerControlSpec("hetzner", {"token": self._token, "endpoint": self._endpoint})

    def _script_steps(self, revert: ProviderRevert) -> Iterator[str]:
        if not revert.attachments:
            yield _POWER_ON_SCRIPT.format(url=shlex.quote(f"{self._endpoint}/servers/{self._server(revert.server).id}"))
        for attachment in revert.attachments:
            url = f"{self._endpoint}/load_balancers/{self._balancer(attachment).id}"
            body = json.dumps(dict(attachment.target))
            yield _ATTACH_SCRIPT.format(
                url=shlex.quote(url), body=shlex.quote(body), already=load_balancer.TARGET_EXISTS
            )

    def _services(self, balancer: BoundLoadBalancer) -> dict[int, Any]:
        raw = self._api.client.request("GET", f"/load_balancers/{balancer.id}")["load_balancer"]
        return {service["listen_port"]: service for service in raw["services"]}

    def _checks(self, balancer: BoundLoadBalancer, named: list[BoundServer]) -> Iterator[BalancerCheck]:
        targets = load_balancer.read_targets(self._api, balancer)
        behind = [server for server in named if any(load_balancer.routes_to(target, server) for target in targets)]
        for port, service in self._services(balancer).items() if behind else ():
            yield BalancerCheck(
                balancer=str(balancer.name),
                port=port,
                destination=service["destination_port"],
                targets=tuple(str(server.name) for server in behind),
                proxy=service["proxyprotocol"],
                **{key: service["health_check"][key] for key in ("interval", "timeout", "retries")},
            )

    def _server(self, name: str) -> BoundServer:
        return _require(self._api.client.servers, name)

    def _balancer(self, attachment: BalancerAttachment) -> BoundLoadBalancer:
        return _require(self._api.client.load_balancers, attachment.balancer)


def _require(resources: ResourceClient[_Model], name: str) -> _Model:
    resource = find_by_name(resources, name)
    if resource is None:
        raise ProviderFailed(
            f"Hetzner has no {kind_name(resources)} {name}",
            "check the name, and that the token belongs to the right project",
        )
    return resource
