"""The firewalls of new Hetzner servers. They are complete before k3s is configured on any of them.

A public machine that would inherit no Hetzner firewall is created with *drkit's own firewall*, which is one at Hetzner.

The installer hetzner-k3s can set up a *local firewall* instead: a script on every node, which asks an *IP query server*
for the addresses to admit. If the old cluster had it, it takes over from drkit's own once it runs on every node. The
machines of an external etcd keep drkit's.

The order is ``QueryAddresses``, ``StartLocalFirewall`` on each node, and ``UpdateFirewalls``. Without a local firewall,
only the last runs. If the IP query server fails, the restore goes on without the local firewall, and ends as partial.
"""

from __future__ import annotations

import ipaddress
import json
import logging
import re
from collections.abc import Iterable, Mapping
from dataclasses import replace
from operator import not_
from urllib.parse import urlsplit

from drkit.cluster.kube import fields
from drkit.cluster.nodes import local_firewall
from drkit.cluster.nodes.base import Node
from drkit.cluster.topology import hetzner_resources
from drkit.common.errors import ConfigurationError, RestoreFailed
from drkit.common.findings import Finding, Severity
from drkit.common.redaction import register_secret
from drkit.common.text_format import join_truncated, printable
from drkit.common.waiting import poll
from drkit.restore.rebuild import install_k3s
from drkit.restore.rebuild.node_replacement import address_replacer
from drkit.restore.rebuild.node_setups import MachineStep, NodeSetups
from drkit.sources.k3s.details import ServerFilesDetails
from drkit.sources.k3s.file_archive import NodeFile
from drkit.steps.base import Step, StepCall, StepCategory
from drkit.steps.plan_contents import PlannedMachine
from drkit.steps.plan_draft import PlanDraft, RestorePhase
from drkit.steps.results import StepResult
from drkit.target.infrastructure import HETZNER, Infrastructure, machine_target
from drkit.target.machines import NETWORK_STEP_ID, TargetMachines, ip_family, with_ssh_settings
from drkit.target.providers.hetzner.provider import HetznerProvider
from drkit.target.providers.resource_planner import OwnFirewallPlan, plan_own_firewall

QUERY_SECONDS = 90.0
"""The IP query server caches its answer for 30 seconds."""
_SETUP_SECONDS = 600.0
"""The script installs packages."""
_MAX_NAMES = 3
"""How many machines or addresses a message lists."""
_IPV4 = 4

_log = logging.getLogger(__name__)


def plan_firewalls(draft: PlanDraft, file_source: str, marked: Mapping[PlannedMachine, str]) -> list[str]:
    """Add the steps, and return the ids that the configuration of k3s waits for. Only Hetzner has such steps.

    Args:
        file_source: the source with the first k3s server's files; empty if there is none. All nodes get the local
            firewall from there, because an agent's files are not trusted with the firewall of others.
        marked: for each machine, the step after which the restore owns it.
    """
    if draft.policies.isolates_workloads:  # it has drkit's own firewall, whatever the old cluster had
        if draft.target.provider != HETZNER:
            return []
        return [draft.add(RestorePhase.NODES, UpdateFirewalls(), NETWORK_STEP_ID, *marked.values())]

    paths = []
    if file_source:
        paths = [f"/{path}" for path in ServerFilesDetails.of(draft.sources[file_source]).files]
    has_local_firewall = local_firewall.is_enabled(paths)

    if draft.target.provider != HETZNER:
        if has_local_firewall:
            draft.warn("hetzner-k3s's local firewall works only at Hetzner and is not restored: set up another one")
        return []

    if has_local_firewall:
        _warn_of_ipv6(draft)

    # A repair gives a machine the firewalls of the old one, or none, if the backup has recorded that.
    if not (draft.survey.repair and hetzner_resources(draft.topology, "servers")):
        _warn_of_own_firewall(draft, has_local_firewall=has_local_firewall)
    if hetzner_resources(draft.topology, "firewalls"):
        draft.add(RestorePhase.HANDOVER, NarrowSshFirewall())

    ready = list(marked.values())
    if has_local_firewall:
        queried = draft.add(RestorePhase.NODES, QueryAddresses(), *ready)
        ready = [draft.add(RestorePhase.NODES, StartLocalFirewall(machine=node), queried) for node in draft.machines]

    # A resumed restore repeats the network step, which creates drkit's own firewall, but not the steps in between.
    # So the update has to wait for the network step directly.
    return [draft.add(RestorePhase.NODES, UpdateFirewalls(), NETWORK_STEP_ID, *ready)]


def _warn_of_ipv6(draft: PlanDraft) -> None:
    old_servers = hetzner_resources(draft.topology, "servers")
    if not any(fields.at(server, "public_net", "ipv6") for server in old_servers):
        return

    draft.warn(
        f"hetzner-k3s's local firewall filters only IPv4: drkit adds {local_firewall.IPV6_UNIT},"
        " which admits TCP to SSH, 80, 443 and the node ports"
    )


def _warn_of_own_firewall(draft: PlanDraft, *, has_local_firewall: bool) -> None:
    """Tell the user which machines end up with drkit's own firewall."""
    unprotected, ports = _preview_own_firewall(draft)
    if has_local_firewall:
        etcd_machines = [member.name for member in draft.etcd_members if member.role == "etcd"]
        unprotected = [name for name in etcd_machines if name in unprotected]
    if not unprotected:
        return

    names = join_truncated(unprotected, _MAX_NAMES)
    section = f"targets.{draft.request.target}"
    if hetzner_resources(draft.topology, "servers"):
        reason = "the old machines had none at Hetzner"
    else:
        reason = "the backup records none (see cluster.token)"
    draft.warn(
        f"drkit creates a firewall for {names}, because {reason}: it admits the nodes, and from anywhere"
        f" {', '.join(ports)}; list further ports, such as the API's for kubectl, in {section}.open_ports"
    )

    if closed := [port for port in draft.topology.get("published_ports", ()) if port not in ports]:
        draft.warn(f"that firewall closes {', '.join(closed)}, which the cluster publishes; see {section}.open_ports")

    if not has_local_firewall:
        for port in _blocked_health_ports(draft, ports):
            draft.warn(f"the health check will fail at that firewall: add {port}/tcp to {section}.open_ports")


def _preview_own_firewall(draft: PlanDraft) -> OwnFirewallPlan:
    replaced_nodes = {machine.name: machine.old_node for machine in draft.all_machines}
    target = with_ssh_settings(draft.target, draft.config.cluster.ssh)

    try:
        return plan_own_firewall(draft.topology, machine_target(target, draft.all_machines), replaced_nodes)
    except ConfigurationError:
        # The step that creates the machines reports this error. Until then there is no firewall to warn of.
        return OwnFirewallPlan(nodes=[], ports=[])


def _blocked_health_ports(draft: PlanDraft, open_ports: Iterable[str]) -> list[int]:
    """Return the ports of health URLs that drkit's own firewall would block, unless there is a load balancer.

    Opening them is left to the user, because a health URL may name a port that is not meant for everyone.
    """
    if draft.target.load_balancer or hetzner_resources(draft.topology, "load_balancers"):
        return []

    open_ranges = [port.removesuffix("/tcp") for port in open_ports if port.endswith("/tcp")]

    blocked: set[int] = set()
    for check in draft.config.health:
        port = urlsplit(check.url).port
        if port and not any(_is_in_range(port, open_range) for open_range in open_ranges):
            blocked.add(port)

    return sorted(blocked)


def _is_in_range(port: int, port_range: str) -> bool:
    """Return whether a range such as ``30000-32767``, or a single port such as ``443``, includes the port."""
    first, _, last = port_range.partition("-")
    return int(first) <= port <= int(last or first)


class QueriedAddresses(StepResult):
    """Whether the local firewall would admit all new machines."""

    is_complete: bool


class QueryAddresses(Step):
    """Decides whether the local firewall may start. Without its IP query server, it would keep the nodes apart."""

    action = "ip-query"
    title = "check that the IP query server of hetzner-k3s's firewall lists the new machines"
    category = StepCategory.MACHINES

    def run(self, call: StepCall) -> QueriedAddresses:
        machines = call.context.shared(TargetMachines)
        script = _firewall_files(call)[local_firewall.SCRIPT].content.decode(errors="replace")
        url = _read_shell_constant(script, "HETZNER_IPS_URL")
        token = register_secret(_read_shell_constant(script, "HETZNER_TOKEN"))

        addresses = _addresses_to_admit(machines)
        node = machines.node(machines.first)
        problem = poll(
            lambda: _find_query_problem(node, url, token, addresses), until=not_, seconds=QUERY_SECONDS, interval=2
        )

        if problem:
            _report_query_problem(call, url, problem)
        return QueriedAddresses(is_complete=not problem)


def _read_shell_constant(script: str, name: str) -> str:
    """Return the value in a line such as ``readonly NAME="value"``, or an empty string."""
    match = re.search(rf'(?m)^readonly {name}="(?P<value>[^"\n]*)"', script)
    return match["value"] if match else ""


def _addresses_to_admit(machines: TargetMachines) -> set[str]:
    addresses: set[str] = set()
    for created in machines.created.values():
        # If the target adds a private network, the nodes use its addresses.
        addresses.update(created.server.public, created.node.internal)

    return {address for address in addresses if ip_family(address) == _IPV4}


def _find_query_problem(node: Node, url: str, token: str, addresses: set[str]) -> str:
    """Ask the IP query server as the script does. Return what is wrong with the answer, or an empty string."""
    header = f"Hetzner-Token: {token}"
    curl_config = f"url = {json.dumps(url)}\nheader = {json.dumps(header)}\n"

    try:
        answer = install_k3s.run_script(node, "curl -sSf -m 10 --config -", stdin=curl_config.encode())
        listed = json.loads(answer)
    except RestoreFailed as error:
        return f"does not answer: {error.message}"
    except ValueError:
        return "does not answer with a list of addresses"

    missing = sorted(addresses - {str(address) for address in fields.items(listed)})
    return f"does not list {join_truncated(missing, _MAX_NAMES)}" if missing else ""


def _report_query_problem(call: StepCall, url: str, problem: str) -> None:
    _, _, without_credentials = url.rpartition("@")
    reason = f"the IP query server {printable(without_credentials)} {problem}"

    retry = (
        f"correct that server, or its address and token in {local_firewall.SCRIPT};"
        f" run on every node: {_setup_command()}; then take drkit's firewall off them at Hetzner"
    )
    call.partial("the local firewall", reason=reason, retry=retry)


def _firewall_files(call: StepCall) -> dict[str, NodeFile]:
    """Return the first k3s server's files of the local firewall, with the new addresses."""
    setups = call.context.shared(NodeSetups)
    first_server = call.context.shared(TargetMachines).first
    archived = setups.old_nodes()[first_server].files
    replace_addresses = address_replacer(setups.addresses())

    files = {}
    for path in local_firewall.FILES:
        if file := archived.get(path):
            text = replace_addresses(file.content.decode(errors="replace"))
            files[path] = replace(file, content=text.encode())

    return files


class StartLocalFirewall(MachineStep):
    """Writes the files of the local firewall, but starts it only if the IP query server lists all new machines."""

    action = "local-firewall"
    title = "restore and start hetzner-k3s's local firewall"
    category = StepCategory.MACHINES

    def run(self, call: StepCall) -> None:
        node = self.node(call)
        client, port = _read_ssh_connection(node)

        archived = _firewall_files(call)
        files = keep_ssh_open(archived, client, port)
        ipv6_unit = NodeFile(local_firewall.render_ipv6_unit(port).encode(), 0o644)
        packed = install_k3s.pack_files({**files, f"/etc/systemd/system/{local_firewall.IPV6_UNIT}": ipv6_unit})
        install_k3s.run_script(node, install_k3s.UNPACK_SCRIPT, stdin=packed)

        is_first_server = self.machine == call.context.plan.machines[0]
        if is_first_server and files != archived:
            call.warn(
                f"the local firewall admits SSH from {client} to port {port}, which this restore uses;"
                f" the addresses are in {local_firewall.SSH_NETWORKS} on every node"
            )

        if _local_firewall_works(call):
            install_k3s.run_script(node, _setup_command(), deadline=_SETUP_SECONDS)


def _read_ssh_connection(node: Node) -> tuple[str, int]:
    """Return the address that drkit's connection comes from, as the node sees it, and the port that it leads to."""
    client, _client_port, _host, port = install_k3s.run_script(node, 'echo "$SSH_CONNECTION"').split()
    return client, int(port)


def _setup_command() -> str:
    units = f"{local_firewall.UNIT} {local_firewall.IPV6_UNIT}"
    return f"{local_firewall.SCRIPT} setup && systemctl enable --quiet {units} && systemctl restart {units}"


def keep_ssh_open(files: Mapping[str, NodeFile], client: str, port: int) -> dict[str, NodeFile]:
    """Return the firewall's files so that they admit this machine, which may never have seen the old cluster.

    Args:
        client: the address that the SSH connection comes from, as the node sees it.
        port: the node's SSH port.
    """
    updated = dict(files)

    script = files[local_firewall.SCRIPT]
    with_port = re.sub(rb'(?m)^readonly SSH_PORT="\d+"', f'readonly SSH_PORT="{port}"'.encode(), script.content)
    updated[local_firewall.SCRIPT] = replace(script, content=with_port)

    networks = files[local_firewall.SSH_NETWORKS]
    lines = networks.content.decode().splitlines()
    if ip_family(client) == _IPV4 and not any(_admits(line, client) for line in lines):
        with_client = "\n".join([*lines, f"{client}/32\n"])
        updated[local_firewall.SSH_NETWORKS] = replace(networks, content=with_client.encode())

    return updated


def _admits(line: str, address: str) -> bool:
    try:
        network = ipaddress.ip_network(line.strip(), strict=False)
    except ValueError:
        return False

    # The script's ipset cannot hold 0.0.0.0/0, so that line admits nothing.
    return network.prefixlen > 0 and ipaddress.ip_address(address) in network


def _local_firewall_works(call: StepCall) -> bool:
    return any(result.is_complete for result in call.context.results_of(QueriedAddresses))


class UpdateFirewalls(Step):
    """Lets the nodes reach each other over their public addresses.

    It also takes drkit's own firewall off the nodes if the local firewall runs on them.
    """

    action = "firewalls"
    title = "give firewall rules the addresses of the new machines"
    category = StepCategory.MACHINES
    always_run = True

    def run(self, call: StepCall) -> None:
        provider = _hetzner(call)
        desired = call.context.shared(Infrastructure).desired

        if _local_firewall_works(call):
            _log.info("taking drkit's own firewall off the nodes: the local firewall runs on all of them")
            provider.remove_own_firewall(desired)

        for name in provider.admit_new_servers(desired):
            call.note(f"firewall {name}: its rules name the new machines, and no machine that was deleted")


class NarrowSshFirewall(Step):
    """Leaves SSH as closed as the inherited firewalls have it, except for this machine, which makes the next backup."""

    action = "ssh-firewall"
    title = "close the SSH port again, as far as the old firewalls did"
    category = StepCategory.MACHINES
    always_run = True

    def run(self, call: StepCall) -> StepResult:
        machines = call.context.shared(TargetMachines)
        desired = call.context.shared(Infrastructure).desired

        public = [name for name, created in machines.created.items() if created.server.public]
        connections = [_read_ssh_connection(machines.node(name)) for name in public]
        clients = sorted({client for client, _port in connections})

        still_admitted = _hetzner(call).narrow_ssh_firewall(desired, clients)
        if not still_admitted:
            return StepResult()

        message = (
            f"drkit's firewall at Hetzner admits SSH from {', '.join(still_admitted)}, which your own do not:"
            " delete it once the backups reach the nodes in your usual way"
        )
        return StepResult(tasks=(Finding(severity=Severity.NOTE, message=message),))


def _hetzner(call: StepCall) -> HetznerProvider:
    provider = call.context.shared(Infrastructure).provider
    assert isinstance(provider, HetznerProvider)  # noqa: S101 - these steps are planned for no other provider
    return provider
