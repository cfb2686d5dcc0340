"""Control of server power and load balancer targets in a Hetzner Cloud project, for drills."""

from __future__ import annotations

import json
import shlex
from typing import TYPE_CHECKING, Any

from drkit.errors import ProviderFailed
from drkit.providers.hcloud import balancer, servers
from drkit.providers.hcloud.api import Api, understood
from drkit.providers.port import TargetHealth
from drkit.providers.power import PATIENCE_SECONDS, Lead, Remotely, Way
from drkit.topology.select import addresses_of

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

    from drkit.observe.progress import Reporter
    from drkit.providers.hcloud.api import Raw
    from drkit.providers.power import Recall

_ALREADY, _ABSENT = "target_already_defined", "load_balancer_target_not_found"
_SINGLE = frozenset({"server", "ip"})
# The token is read from a file, so it never appears in the process list.
_ASK = """
ask() {{
    curl --silent --show-error --max-time 30 --header @header --header 'Content-Type: application/json' "$@" >answer
}}
"""
# A pending action may be the power-off itself, so the status "running" counts only after all actions have finished.
_ON = """
for _ in 1 2 3 4 5 6 7 8 9 10 11 12; do
    ask {url}'/actions?status=running'
    if grep -q '"actions"' answer && ! grep -Eq '"status": ?"running"' answer; then
        ask {url}
        if grep -Eq '"status": ?"running"' answer; then return 0; fi
        ask --request POST {url}/actions/poweron
    fi
    sleep 5
done
return 1
"""
_ATTACH = """
ask --request POST --data {body} {url}/actions/add_target
grep -q -e '"command": *"add_target"' -e {already} answer || return 1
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
        patience: float = PATIENCE_SECONDS,
        pause: float = 1.0,
    ) -> None:
        self._api = Api(token, endpoint, reporter, patience=patience, pause=pause)
        self._token, self._endpoint = token, endpoint

    def has(self, server: str) -> bool:
        with understood():
            return self._api.named(servers.SERVERS, server) is not None

    def addresses(self, server: str) -> frozenset[str]:
        with understood():
            return frozenset(addresses_of(self._server(server)))

    def is_off(self, server: str) -> bool:
        with understood():
            return bool(self._server(server)["status"] == "off")

    def power_off(self, server: str) -> None:
        with understood():
            servers.power_off(self._api, self._server(server))

    def power_on(self, server: str) -> bool:
        with understood():
            path = f"/servers/{self._server(server)['id']}"
            actions = f"{path}/actions"
            self._api.wait(
                f"an action on {server} is still running",
                lambda: not self._api.all(actions, "actions", status="running"),
            )
            was_off = bool(self._server(server)["status"] != "running")
            if was_off:
                self._api.act(f"{actions}/poweron")
            return was_off

    def reset(self, server: str) -> None:
        with understood():
            self._api.act(f"/servers/{self._server(server)['id']}/actions/reset")

    def leads(self, server: str) -> tuple[Lead, ...]:
        with understood():
            raw = self._server(server)
            return tuple(
                Lead(lb["name"], balancer.body_of(target))
                for lb in self._api.all(f"/{balancer.BALANCERS}", balancer.BALANCERS)
                for target in balancer.targets_of(lb)
                if target[0] in _SINGLE and balancer.leads_to(target, raw)
            )

    def detach(self, lead: Lead) -> None:
        with understood():
            body = {key: value for key, value in lead.target.items() if key != "use_private_ip"}
            self._api.act(f"{self._balancer(lead)}/actions/remove_target", body, done=[_ABSENT])

    def attach(self, lead: Lead) -> None:
        with understood():
            self._api.act(f"{self._balancer(lead)}/actions/add_target", lead.target, done=[_ALREADY])

    def health(self, wanted: Collection[str]) -> tuple[TargetHealth, ...]:
        with understood():
            existing = self._api.all(f"/{servers.SERVERS}", servers.SERVERS)
            names = {server["id"]: server["name"] for server in existing if server["name"] in wanted}
            load_balancers = self._api.all(f"/{balancer.BALANCERS}", balancer.BALANCERS)
            return tuple(
                TargetHealth(names[target["server"]["id"]], status["listen_port"], status["status"])
                for lb in load_balancers
                for target in balancer.single(lb["targets"])
                if target["server"]["id"] in names
                for status in target.get("health_status") or ()
            )

    def remotely(self, recall: Recall) -> Remotely | None:
        with understood():
            body = "".join(self._steps(recall))
        return Remotely(_ASK.format() + body, f"Authorization: Bearer {self._token}\n", self._endpoint)

    def way(self) -> Way:
        return Way("hetzner", {"token": self._token, "endpoint": self._endpoint})

    def _steps(self, recall: Recall) -> Iterator[str]:
        if not recall.leads:
            yield _ON.format(url=shlex.quote(f"{self._endpoint}/servers/{self._server(recall.server)['id']}"))
        for attachment in recall.leads:
            url, body = f"{self._endpoint}{self._balancer(attachment)}", json.dumps(dict(attachment.target))
            yield _ATTACH.format(url=shlex.quote(url), body=shlex.quote(body), already=_ALREADY)

    def _server(self, name: str) -> Raw:
        return self._found(servers.SERVERS, name)

    def _balancer(self, lead: Lead) -> str:
        return f"/{balancer.BALANCERS}/{self._found(balancer.BALANCERS, lead.balancer)['id']}"

    def _found(self, collection: str, name: str) -> dict[str, Any]:
        resource = self._api.named(collection, name)
        if resource is None:
            raise ProviderFailed(
                f"Hetzner has no {collection.removesuffix('s').replace('_', ' ')} {name}",
                "check the name, and that the token belongs to the right project",
            )
        return resource
