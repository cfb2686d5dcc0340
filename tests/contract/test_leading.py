"""Traffic cutover against the Hetzner API stand-in: fencing, load balancer, DNS, health checks."""

from __future__ import annotations

import http.server
import json
import socket
import ssl
import threading
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

import pytest

from drkit.clock import SystemClock
from drkit.config.load import load
from drkit.errors import PreflightFailed, RestoreFailed
from drkit.lab.hcloud.memory import MemoryMachines
from drkit.lab.hcloud.serve import serving
from drkit.lab.workload.certificate import self_signed
from drkit.providers.hetzner import HetznerProvider
from drkit.providers.port import Record
from drkit.providers.values import OldServer, WantedFloating
from drkit.restore import alive, endpoints, rebuild, rebuild_plan
from drkit.restore.engine import journal
from drkit.restore.engine.action import Call
from drkit.restore.engine.plan import Plan
from drkit.restore.etcd.values import Machine as Placed
from drkit.restore.ground import Ground, ground
from drkit.restore.leading import Leading
from drkit.restore.machines import Machines, to_result
from drkit.restore.making import Making
from drkit.restore.rebuild import Means
from drkit.restore.wanted import HETZNER, MANIFESTS, Machine, Wanted
from tests import old_cluster
from tests.old_cluster import Heard, build, client

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from drkit.lab.hcloud.serve import StandIn

TOKEN = "a-token-for-tests"
CONFIG = """
cluster: {name: docfast, servers: [{name: NAME, address: 127.0.0.1}], ssh: {port: PORT}}
vaults: {databases: {url: vault, passphrase: {env: HCLOUD_TOKEN}}}
clusters:
  new: {provider: hetzner, token: {env: HCLOUD_TOKEN}, load_balancer: k3s-lb, ssh: {key: id},
        server_type: cax11, image: debian-13, location: nbg1,
        dns: [docfast.dev, shop.example.org, {name: www.example.org, command: [sh, -c, 'echo "$@" >>told', sh]}]}
"""


@dataclass
class Restore:
    """A restore that is ready for cutover."""

    shared: Ground
    results: dict[str, dict[str, Any]]
    attempt: journal.Attempt

    def call(self, action: str) -> Call:
        """Return the call for the step with this action."""
        step = next(candidate for candidate in self.shared.means.plan.steps if candidate.action == action)
        return Call(step, self.attempt, begun_before=False, results=self.results, task=Heard())

    def leading(self) -> Leading:
        """Return the cutover actions. Targets are healthy at once or never, so the timeout is short."""
        return Leading(self.shared, patience=0.2)

    @property
    def told(self) -> list[tuple[str, Any]]:
        """The messages that the steps have written to the journal."""
        lines = [json.loads(line) for line in self.attempt.journal.path.read_text().splitlines()]
        return [(entry["told"], entry["value"]) for entry in lines if "told" in entry]


@pytest.fixture
def machines() -> MemoryMachines:
    return MemoryMachines()


@pytest.fixture
def api(machines: MemoryMachines, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[StandIn]:
    """Run the stand-in and point the environment at it."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    with serving(machines, TOKEN) as running:
        monkeypatch.setenv("HCLOUD_ENDPOINT", running.endpoint)
        monkeypatch.setenv("HCLOUD_TOKEN", TOKEN)
        yield running


@pytest.fixture
def port() -> Iterator[int]:
    """Yield a listening port that imitates a live old server."""
    with socket.create_server(("127.0.0.1", 0)) as listening:
        yield int(listening.getsockname()[1])


def restore(api: StandIn, tmp_path: Path, port: int, name: str = "k3s-mgr") -> Restore:
    """Return a restore whose servers are already created."""
    document = build(api)
    (tmp_path / "id.pub").write_text(f"{old_cluster.KEY}\n")
    (tmp_path / "drkit.yaml").write_text(CONFIG.replace("NAME", name).replace("PORT", str(port)))
    config = load(tmp_path / "drkit.yaml")
    spec = Wanted(
        "new",
        MANIFESTS,
        HETZNER,
        servers=(Machine("k3s-mgr", "k3s-mgr"),),
        agents=(Machine("k3s-w1", "k3s-w1"), Machine("k3s-w2", "k3s-w2")),
        balancer=True,
        health=True,
        dns=("docfast.dev", "shop.example.org", "www.example.org"),
    )
    plan = Plan("new", rebuild_plan.steps(spec), (), mode=MANIFESTS)
    clock = SystemClock()
    context = Means(plan, config, {}, {}, {}, old_is_dead=False, clock=clock, reporter=Heard(), switch_off=True)
    restore_journal = journal.begin("new", "restore-1", plan.as_json())
    found = ground(context, Machines(plan, config), restore_journal.restore)
    # Use this topology as if it came from the backup.
    shared = Ground(context, found.machines, quick(api), old_cluster.asked(document, restore_id=restore_journal.restore), document)
    shared.provider.foundation(shared.wanted)
    results = {}
    for planned in shared.wanted.servers:
        server = shared.provider.server(shared.wanted, planned.name)
        results[f"server {planned.was}"] = to_result(server, Placed(server.name, "server", server.private, server.public))
    return Restore(shared, results, journal.Attempt(restore_journal, clock, 1, clock.now(), clock.monotonic()))


def quick(api: StandIn) -> HetznerProvider:
    """Return a provider with a short poll interval."""
    return HetznerProvider(api.token, api.endpoint, Heard(), patience=20.0, pause=0.005)


def test_a_living_cluster_that_the_provider_does_not_have_stops_the_restore(
    api: StandIn, tmp_path: Path, port: int
) -> None:
    """The other old servers keep serving their users."""
    case = restore(api, tmp_path, port, name="elsewhere")
    before = old_cluster.state(api)
    with pytest.raises(PreflightFailed, match="elsewhere at 127") as refused:
        case.leading().fence(case.call("fence"))
    assert "--old-is-dead" in refused.value.hint
    assert old_cluster.state(api) == before
    with pytest.raises(PreflightFailed, match="elsewhere at 127"):
        Making(case.shared).preflight("restore-1", vouched=False)


def test_a_living_cluster_is_switched_off(api: StandIn, tmp_path: Path, port: int) -> None:
    """Otherwise its CronJobs would keep running unnoticed."""
    case = restore(api, tmp_path, port)
    found = case.leading().fence(case.call("fence"))
    assert {old_cluster.state(api)["servers"][name]["status"] for name in old_cluster.NODES} == {"off"}
    assert found["held"] == ["k3s-mgr", "k3s-w1", "k3s-w2"]
    assert any(kind == "warning" and "still answers" in value for kind, value in case.told)
    assert old_cluster.state(api)["balancers"]["k3s-lb"][0] == []


@pytest.mark.parametrize("silent", [False, True])
def test_a_living_cluster_is_not_switched_off_unasked(
    api: StandIn, tmp_path: Path, port: int, monkeypatch: pytest.MonkeyPatch, *, silent: bool
) -> None:
    """A server counts as live if the provider reports it running, even if it does not respond."""
    case = restore(api, tmp_path, port)
    without_consent = replace(case.shared, means=replace(case.shared.means, switch_off=False))
    if silent:
        monkeypatch.setattr(alive, "answering", lambda _: ())
    before = old_cluster.state(api)
    for work in (
        lambda: Making(without_consent).preflight("restore-1", vouched=False),
        lambda: Leading(without_consent).fence(case.call("fence")),
    ):
        with pytest.raises(PreflightFailed, match="k3s-w2: running according to the provider") as refused:
            work()
        assert "--rehearsal" in refused.value.hint
        assert "--switch-off" in refused.value.hint
    assert old_cluster.state(api) == before


def test_a_cluster_that_leads_its_load_balancer_itself_is_dead_before_another_begins(
    api: StandIn, tmp_path: Path, port: int
) -> None:
    """The new cloud controller would take over the load balancer before the data is restored."""
    case = restore(api, tmp_path, port)
    Making(case.shared).preflight("restore-1", vouched=False)
    hcloud_client = client(api)
    balancer = hcloud_client.load_balancers.get_by_name("k3s-lb")
    assert balancer is not None
    hcloud_client.load_balancers.update(balancer, labels={"hcloud-ccm/service-uid": "0b9d4c1e"})
    managed = replace(case.shared, wanted=old_cluster.asked(old_cluster.topology(api)))
    with pytest.raises(PreflightFailed, match="k3s-mgr at 127") as refused:
        Making(managed).preflight("restore-1", vouched=False)
    assert "--old-is-dead" in refused.value.hint
    Making(managed).preflight("restore-1", vouched=True)


def test_a_new_machine_with_an_old_address_is_not_the_old_cluster(api: StandIn, tmp_path: Path, port: int) -> None:
    """Hetzner reuses freed addresses, so ``--resume`` may find a new server at an old address."""
    case = restore(api, tmp_path, port)
    assert {server.host for server in case.shared.look({}).living} == {"127.0.0.1"}
    case.results["server k3s-w1"]["address"] = "127.0.0.1"
    assert case.shared.look(case.results).living == ()


def test_a_half_made_machine_with_an_old_address_is_not_the_old_cluster(
    api: StandIn, tmp_path: Path, port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """drkit may have died before the step finished, but the provider knows the server's restore."""
    case = restore(api, tmp_path, port)
    assert case.shared.provider.present(case.shared.wanted) >= case.shared.machines.addresses(case.results)
    monkeypatch.setattr(type(case.shared.provider), "server_addresses", lambda *_: frozenset({"127.0.0.1"}))
    assert case.shared.look({}).living == ()


def test_who_gave_the_old_cluster_up_has_done_so_for_a_resumed_restore(api: StandIn, tmp_path: Path, port: int) -> None:
    case = restore(api, tmp_path, port)
    without_consent = replace(case.shared, means=replace(case.shared.means, switch_off=False))
    assert not without_consent.may_switch_off
    steps = [
        replace(step, details={**step.details, "switch_off": True}) if step.action == "fence" else step
        for step in without_consent.means.plan.steps
    ]
    plan = replace(without_consent.means.plan, steps=tuple(steps))
    assert replace(without_consent, means=replace(without_consent.means, plan=plan)).may_switch_off


def test_a_strangers_server_of_the_same_name_is_left_alone(api: StandIn, tmp_path: Path, port: int) -> None:
    """Without Hetzner data in the backup, an old server must match by both name and address."""
    case = restore(api, tmp_path, port)
    provider, desired = case.shared.provider, case.shared.wanted
    (address, *_) = next(server.addresses for server in provider.old(desired) if server.name == "k3s-w1")
    named = [OldServer("k3s-w1", addresses=frozenset({candidate})) for candidate in (address, "192.0.2.77")]
    matching, unrelated = (provider.old(replace(desired, old=(server,)))[0] for server in named)
    assert (matching.there, unrelated.there, unrelated.off) == (True, False, False)


def test_a_new_network_is_to_be_told_to_the_cloud_controller(api: StandIn, tmp_path: Path, port: int) -> None:
    """The Secret still names the lost network. Clusters without a cloud controller get no warning."""
    case = restore(api, tmp_path, port)
    with_controller = replace(case.shared, topology={"nodes": [{"name": "k3s-w1", "provider_id": "hcloud://7"}]})
    Making(with_controller).network(case.call("network"))
    old_cluster.lose(api, "servers", "load_balancers", "networks")
    Making(case.shared).network(case.call("network"))
    assert not [value for _, value in case.told if "kube-system/hcloud" in value]
    Making(with_controller).network(case.call("network"))
    assert [kind for kind, value in case.told if "kube-system/hcloud" in value] == ["warning"]


def test_who_vouches_is_believed(api: StandIn, tmp_path: Path, port: int) -> None:
    case = restore(api, tmp_path, port, name="elsewhere")
    confirmed = Means(**{**vars(case.shared.means), "old_is_dead": True})
    shared = Ground(confirmed, case.shared.machines, case.shared.provider, case.shared.wanted, {})
    before = old_cluster.state(api)
    assert Leading(shared).fence(case.call("fence")) == {"vouched": True}
    assert old_cluster.state(api) == before


def test_the_load_balancer_waits_for_health(api: StandIn, machines: MemoryMachines, tmp_path: Path, port: int) -> None:
    """The step fails if no target is healthy, and warns if only some are."""
    case = restore(api, tmp_path, port)
    machines.well = False
    with pytest.raises(RestoreFailed, match=r"no healthy target .*k3s-w1-r\w+ port 80 unhealthy"):
        case.leading().balancer(case.call("balancer"))
    machines.well = True
    second = case.results["server k3s-w2"]["provider_name"]
    server = client(api).servers.get_by_name(second)
    assert server is not None
    machines.running.discard(server.id)
    found = case.leading().balancer(case.call("balancer"))
    assert found["became"] == "adopted"
    assert any(kind == "warning" and f"{second} port 80 unhealthy" in value for kind, value in case.told)


def test_a_floating_address_is_led_there_without_a_load_balancer(api: StandIn, tmp_path: Path, port: int) -> None:
    case = restore(api, tmp_path, port)
    hcloud_client = client(api)
    hcloud_client.floating_ips.create("ipv4", name="entry", server=hcloud_client.servers.get_by_name("k3s-w1"))
    server_name = case.results["server k3s-w1"]["provider_name"]
    desired = replace(case.shared.wanted, balancer=None, floating=(WantedFloating("entry", server_name),))
    assert Leading(replace(case.shared, wanted=desired)).balancer(case.call("balancer")) == {}
    entry = hcloud_client.floating_ips.get_by_name("entry")
    assert entry is not None
    assert entry.server is not None
    assert entry.server.name == server_name
    assert any(kind == "warning" and f"entry now points to {server_name}" in value for kind, value in case.told)


def test_names_are_changed_and_what_they_were_is_told_first(
    api: StandIn, tmp_path: Path, port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Records are changed through the provider, by a command, or listed for the user to change."""
    monkeypatch.chdir(tmp_path)
    case = restore(api, tmp_path, port)
    old = old_cluster.state(api)["records"]["@.docfast.dev A"]
    case.results["balancer"] = {"addresses": ["203.0.113.9"]}
    first = case.leading().dns(case.call("dns"))
    assert first["records"] == {
        "docfast.dev A": "changed",
        "shop.example.org A": "by hand",
        "www.example.org A": "by command",
    }
    assert case.told[0] == ("old-record", {"name": "docfast.dev", "type": "A", "values": old})
    assert ("note", "update this DNS record manually: shop.example.org A 203.0.113.9") in case.told
    assert (tmp_path / "told").read_text() == "www.example.org A 203.0.113.9\n"
    assert old_cluster.state(api)["records"]["@.docfast.dev A"] == ["203.0.113.9"]
    assert case.leading().dns(case.call("dns")) == first


def test_a_record_that_goes_on_leading_to_the_old_cluster_is_said(
    api: StandIn, tmp_path: Path, port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    case = restore(api, tmp_path, port)
    case.shared.provider.point("earlier", Record("docfast.dev", "AAAA", ("2001:db8::1",)))
    case.results["balancer"] = {"addresses": ["203.0.113.9"]}
    case.leading().dns(case.call("dns"))
    warnings = [value for kind, value in case.told if kind == "warning"]
    assert [warning.partition(":")[0] for warning in warnings] == ["docfast.dev AAAA still points to 2001"]


def test_a_destroyed_restore_is_not_gone_on_with(api: StandIn, tmp_path: Path, port: int) -> None:
    case = restore(api, tmp_path, port)
    restore_journal = case.attempt.journal
    config = case.shared.means.config
    names = {resource.name for resource in rebuild.destroy(config, restore_journal, "new", Heard())}
    assert {result["provider_name"] for result in case.results.values()} <= names
    assert rebuild.destroy(config, restore_journal, "new", Heard()) == ()
    history = journal.read(restore_journal)
    assert history is not None
    assert history.finished


@contextmanager
def site(status: int, pem: Path | None = None) -> Iterator[int]:
    """Serve a health endpoint on loopback, with TLS if ``pem`` is given, and yield its port."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            good = self.path == "/health?deep=1" and self.headers["Host"].startswith("shop.example.org")
            self.send_response(status if good else 404)
            self.send_header("Content-Length", "0")
            self.end_headers()

        def log_message(self, format: str, *args: Any) -> None:  # noqa: A002 - the name of the overridden parameter
            """Suppress the request log."""

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        if pem is not None:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(pem)
            server.socket = context.wrap_socket(server.socket, server_side=True)
        thread = threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True)
        thread.start()
        yield int(server.server_address[1])
        server.shutdown()
        thread.join()


@pytest.mark.parametrize(("status", "well"), [(200, True), (302, True), (503, False)])
def test_health_is_asked_at_the_address_that_names_will_lead_to(status: int, well: bool) -> None:
    """The request keeps the URL's host name. Statuses 2xx and 3xx count as healthy."""
    with site(status) as port:
        problem = endpoints.problem(f"http://shop.example.org:{port}/health?deep=1", "127.0.0.1")
    assert (problem == "") is well
    assert well or "answers 503" in problem


def test_a_certificate_that_nobody_vouches_for_is_not_well(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pem = tmp_path / "site.pem"
    pem.write_text("".join(self_signed(["shop.example.org"])))
    with site(200, pem) as port:
        url = f"https://shop.example.org:{port}/health?deep=1"
        assert "certificate verify failed" in endpoints.problem(url, "127.0.0.1")
        monkeypatch.setenv("SSL_CERT_FILE", str(pem))
        assert endpoints.problem(url, "127.0.0.1") == ""
        assert "certificate verify failed" in endpoints.problem(url.replace("shop.", "www."), "127.0.0.1")


def test_nobody_there_is_not_well() -> None:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    assert f"127.0.0.1: {'ConnectionRefused'}" in endpoints.problem(f"http://a.example:{port}/", "127.0.0.1")
