"""The firewalls of new Hetzner servers. They are complete before k3s is configured on any of them.

A public server that would get no Hetzner firewall is created with drkit's own. If the old cluster had hetzner-k3s's
local firewall, that one takes over once it runs on every node. The hosts of an external etcd keep drkit's.
"""

from __future__ import annotations

import ipaddress
import json
import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from operator import not_
from urllib.parse import urlsplit

from drkit.cluster.kube import fields
from drkit.cluster.nodes import local_firewall
from drkit.cluster.nodes.base import Node
from drkit.common.errors import ConfigurationError, RestoreFailed
from drkit.common.redaction import register_secret
from drkit.common.text_format import join_truncated, printable
from drkit.common.waiting import poll
from drkit.providers.hetzner.provider import HetznerProvider
from drkit.providers.resource_planner import plan_own_firewall
from drkit.sources.k3s.details import ServerFilesDetails
from drkit.sources.k3s.file_archive import NodeFile
from drkit.sources.k3s.restore import install_k3s
from drkit.sources.k3s.restore.node_replacement import address_replacer
from drkit.sources.k3s.restore.node_setups import MachineStep, NodeSetups
from drkit.steps.base import Step, StepCall, StepCategory
from drkit.steps.plan_contents import PlannedMachine
from drkit.steps.plan_draft import PlanDraft, RestorePhase
from drkit.steps.results import StepResult
from drkit.target.infrastructure import HETZNER, Infrastructure, machine_target
from drkit.target.machines import NETWORK_STEP_ID, TargetMachines, ip_family

QUERY_SECONDS = 90.0
"""The IP query server caches its answer for 30 seconds."""
_SETUP_SECONDS = 600.0
"""The script installs packages."""
_MAX_NAMES = 3


def plan_firewalls(draft: PlanDraft, files: str, marked: Mapping[PlannedMachine, str]) -> list[str]:
    """Add the steps, and return those that the configuration of k3s waits for.

    Args:
        files: the source with the first server's files. An agent's are not trusted with the firewall of others.
        marked: for each machine, the step after which the restore owns it.
    """
    paths = [f"/{path}" for path in ServerFilesDetails.of(draft.sources[files]).files] if files else []
    is_local = local_firewall.is_enabled(paths)
    if draft.target.provider != HETZNER:
        if is_local:
            draft.warn("hetzner-k3s's local firewall works only at Hetzner and is not restored: set up another one")
        return []
    _describe_own_firewall(draft, is_local=is_local)
    ready = list(marked.values())
    if is_local:
        queried = draft.add(RestorePhase.NODES, QueryAddresses(), *ready)
        ready = [draft.add(RestorePhase.NODES, StartLocalFirewall(machine=node), queried) for node in draft.machines]
    # A resumed restore repeats the step that creates drkit's own firewall, but not the steps in between.
    return [draft.add(RestorePhase.NODES, UpdateFirewalls(), NETWORK_STEP_ID, *ready)]


def _describe_own_firewall(draft: PlanDraft, *, is_local: bool) -> None:
    section = f"targets.{draft.request.target}"
    nodes = list[str]()
    ports = list[str]()
    with suppress(ConfigurationError):  # the step that creates the servers reports it
        replaced = {machine.name: machine.old_node for machine in draft.all_machines}
        nodes, ports = plan_own_firewall(draft.topology, machine_target(draft.target, draft.all_machines), replaced)
    old = fields.items(draft.topology, "hetzner", "servers")
    if is_local:
        nodes = [host.name for host in draft.etcd_members if host.role == "etcd" and host.name in nodes]
        if any(fields.at(server, "public_net", "ipv6") for server in old):
            effect = "as before, every port is public over IPv6"
            if not draft.target.allow_no_firewall:
                effect = f"drkit adds {local_firewall.IPV6_UNIT}, which admits TCP to SSH, 80, 443 and the node ports"
            draft.warn(f"hetzner-k3s's local firewall filters only IPv4: {effect}")
    names = join_truncated(nodes, _MAX_NAMES)
    if nodes and draft.target.allow_no_firewall:
        draft.warn(f"no firewall for {names} ({section}.allow_no_firewall): API, kubelet and etcd will be public")
    elif nodes:
        reason = "the old servers had none at Hetzner" if old else "the backup records none (see cluster.token)"
        draft.warn(
            f"drkit creates a firewall for {names}, because {reason}: it admits the nodes, and from anywhere"
            f" {', '.join(ports)}; list further ports in {section}.open_ports"
        )
        for port in () if is_local else _blocked_health_ports(draft, ports):
            draft.warn(f"the health check will fail at that firewall: add {port}/tcp to {section}.open_ports")


def _blocked_health_ports(draft: PlanDraft, open_ports: Iterable[str]) -> list[int]:
    """They are not opened without the user: a health URL may name a port that is not meant for everyone."""
    if draft.target.load_balancer or fields.items(draft.topology, "hetzner", "load_balancers"):
        return []
    ranges = [port.removesuffix("/tcp").split("-") for port in open_ports if port.endswith("/tcp")]
    ports = sorted({port for check in draft.config.health if (port := urlsplit(check.url).port)})
    return [port for port in ports if not any(int(ends[0]) <= port <= int(ends[-1]) for ends in ranges)]


class QueriedAddresses(StepResult):
    """Whether the local firewall would admit all new servers."""

    is_complete: bool


class QueryAddresses(Step):
    """A local firewall without its IP query server would keep the nodes apart."""

    action = "ip-query"
    title = "check that the IP query server of hetzner-k3s's firewall lists the new servers"
    category = StepCategory.MACHINES

    def run(self, call: StepCall) -> QueriedAddresses:
        machines = call.context.shared(TargetMachines)
        script = _firewall_files(call)[local_firewall.SCRIPT].content.decode(errors="replace")
        url = _constant(script, "HETZNER_IPS_URL")
        token = register_secret(_constant(script, "HETZNER_TOKEN"))
        # If the target adds a private network, the nodes use its addresses.
        used = (address for new in machines.created.values() for address in (*new.server.public, *new.node.internal))
        addresses = {address for address in used if ip_family(address) == 4}  # noqa: PLR2004 - IPv4
        node = machines.node(machines.first)
        problem = poll(lambda: _query(node, url, token, addresses), until=not_, seconds=QUERY_SECONDS, interval=2)
        if problem:
            kept = "" if call.context.target.allow_no_firewall else "; then take drkit's firewall off them at Hetzner"
            call.partial(
                "the local firewall",
                reason=f"the IP query server {printable(url.rpartition('@')[2])} {problem}",
                retry=f"correct the server, or its address and token in {local_firewall.SCRIPT};"
                f" run on every node: {_setup_command(call)}{kept}",
            )
        return QueriedAddresses(is_complete=not problem)


def _query(node: Node, url: str, token: str, addresses: set[str]) -> str:
    """Ask as the script does, and return what is wrong with the answer."""
    options = f"url = {json.dumps(url)}\nheader = {json.dumps(f'Hetzner-Token: {token}')}\n"
    try:
        listed = json.loads(install_k3s.run_script(node, "curl -sSf -m 10 --config -", stdin=options.encode()))
    except RestoreFailed as error:
        return f"does not answer: {error.message}"
    except ValueError:
        return "does not answer with a list of addresses"
    missing = sorted(addresses - set(map(str, fields.items(listed))))
    return f"does not list {join_truncated(missing, _MAX_NAMES)}" if missing else ""


def _constant(script: str, name: str) -> str:
    match = re.search(rf'(?m)^readonly {name}="([^"\n]*)"', script)
    return match[1] if match else ""


def _firewall_files(call: StepCall) -> dict[str, NodeFile]:
    """Return the first server's files of the local firewall, with the new addresses."""
    setups = call.context.shared(NodeSetups)
    first = call.context.shared(TargetMachines).first
    archived = setups.old_nodes()[first].files
    rewrite = address_replacer(setups.addresses())
    return {
        path: replace(file, content=rewrite(file.content.decode(errors="replace")).encode())
        for path in local_firewall.FILES
        if (file := archived.get(path))
    }


class StartLocalFirewall(MachineStep):
    """Without an IP query server, it only writes the files."""

    action = "local-firewall"
    title = "restore and start hetzner-k3s's local firewall"
    category = StepCategory.MACHINES

    def run(self, call: StepCall) -> None:
        node = self.node(call)
        client, _, _, port = install_k3s.run_script(node, 'echo "$SSH_CONNECTION"').split()
        archived = _firewall_files(call)
        files = keep_ssh_open(archived, client, int(port))
        unit = NodeFile(local_firewall.render_ipv6_unit(int(port)).encode(), 0o644)
        packed = install_k3s.pack_files({**files, f"/etc/systemd/system/{local_firewall.IPV6_UNIT}": unit})
        install_k3s.run_script(node, install_k3s.UNPACK_SCRIPT, stdin=packed)
        if self.machine == call.context.plan.machines[0] and files != archived:
            call.warn(
                f"the local firewall admits SSH from {client} to port {port}, which this restore uses;"
                f" the addresses are in {local_firewall.SSH_NETWORKS} on every node"
            )
        if _local_firewall_works(call):
            install_k3s.run_script(node, _setup_command(call), deadline=_SETUP_SECONDS)


def _setup_command(call: StepCall) -> str:
    units = local_firewall.UNIT
    if not call.context.target.allow_no_firewall:
        units += f" {local_firewall.IPV6_UNIT}"
    return f"{local_firewall.SCRIPT} setup && systemctl enable --quiet {units} && systemctl restart {units}"


def keep_ssh_open(files: Mapping[str, NodeFile], client: str, port: int) -> dict[str, NodeFile]:
    """Return the firewall's files so that they admit this machine, which may never have seen the old cluster."""
    script = files[local_firewall.SCRIPT]
    networks = files[local_firewall.SSH_NETWORKS]
    content = re.sub(rb'(?m)^(readonly SSH_PORT=)"\d+"', rb'\1"%d"' % port, script.content)
    changed = {**files, local_firewall.SCRIPT: replace(script, content=content)}
    lines = networks.content.decode().splitlines()
    if ip_family(client) == 4 and not any(_contains(line, client) for line in lines):  # noqa: PLR2004 - IPv4
        changed[local_firewall.SSH_NETWORKS] = replace(networks, content="\n".join([*lines, f"{client}/32\n"]).encode())
    return changed


def _contains(line: str, address: str) -> bool:
    try:
        network = ipaddress.ip_network(line.strip(), strict=False)
    except ValueError:
        return False
    # The script's ipset cannot hold 0.0.0.0/0, so that line admits nothing.
    return bool(network.prefixlen) and ipaddress.ip_address(address) in network


def _local_firewall_works(call: StepCall) -> bool:
    return any(result.is_complete for result in call.context.results_of(QueriedAddresses))


class UpdateFirewalls(Step):
    """Lets the nodes reach each other over their public addresses."""

    action = "firewalls"
    title = "give firewall rules the addresses of the new servers"
    category = StepCategory.MACHINES
    always_run = True

    def run(self, call: StepCall) -> None:
        infrastructure = call.context.shared(Infrastructure)
        provider = infrastructure.provider
        desired = infrastructure.desired
        assert isinstance(provider, HetznerProvider)  # noqa: S101 - planned for no other provider
        if _local_firewall_works(call):
            provider.remove_own_firewall(desired)
        for name in provider.admit_new_servers(desired):
            call.note(f"firewall {name}: its rules name the new servers, and no server that was deleted")
