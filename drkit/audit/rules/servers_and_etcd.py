"""Rules for the number, location and version of control-plane servers, and for the health of the datastore."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from drkit.audit.rules.base import (
    CRITICAL,
    HIGH,
    LOW,
    MEDIUM,
    AuditFinding,
    AuditRule,
    Fix,
    runbook_path,
    shell_command,
)
from drkit.audit.snapshot import DATASTORE, ETCD, PROVIDER, AuditSnapshot
from drkit.cluster import k3s
from drkit.cluster.kube import fields
from drkit.cluster.views.nodes import INTERNAL_IP, NodeView
from drkit.common.text_format import join_host_port
from drkit.providers.hetzner.project import server_location

_SERVER_RUNBOOK: Final = runbook_path("control-plane")
_MIN_HA_SERVERS: Final = 3
_MAX_KUBELET_SKEW: Final = 3
"""How many minor versions a kubelet may be behind the API server (kubernetes.io/releases/version-skew-policy)."""
_ZONE_LABEL: Final = "topology.kubernetes.io/zone"


_ETCD_RUNBOOK: Final = runbook_path("etcd")
_QUOTA_WARNING_RATIO: Final = 0.75
_MIN_IN_USE_RATIO: Final = 0.5
_MIN_DEFRAGMENT_BYTES: Final = 100 * 1024 * 1024
"""Defragmentation blocks a member, which is not worth it for a smaller database."""
_ELECTION_SECONDS: Final = 12
"""Up to two election timeouts of 5 s (k3s: pkg/etcd/etcd.go), and the time for the API servers to reconnect."""
_MIB: Final = 1024 * 1024
_SUGGESTED_QUOTA_BYTES: Final = 4096 * _MIB
_MULTICLOUD_OPTIONS: Final = ("vpn-auth", "vpn-auth-file", "flannel-external-ip")
"""k3s options for nodes that communicate over the internet (docs.k3s.io: distributed hybrid)."""


def _join_config(snapshot: AuditSnapshot) -> dict[str, str]:
    """Return the k3s configuration with which a new server joins the cluster."""
    for node in snapshot.servers:
        if node.ready and (addresses := node.addresses_of(INTERNAL_IP)):
            endpoint = join_host_port(addresses[0], node.supervisor_port)
            token = f"<content of {_server_directory(snapshot, node.name)}/token>"
            return {"server": f"https://{endpoint}", "token": token}
    return {"server": "https://<a server>:<its API port>", "token": "<its server token>"}


def _server_directory(snapshot: AuditSnapshot, name: str) -> str:
    node = snapshot.node(name) or NodeView(name=name)
    configured = list(fields.flag_values(snapshot.k3s_args(node), "data-dir"))
    return f"{configured[-1] if configured else k3s.DATA_DIRECTORY}/server"


def _defragment_command(snapshot: AuditSnapshot, node: str) -> str:
    tls = f"{_server_directory(snapshot, node)}/tls/etcd"
    return shell_command(
        *("etcdctl", "--endpoints", "https://127.0.0.1:2379", "--cacert", f"{tls}/server-ca.crt"),
        *("--cert", f"{tls}/client.crt", "--key", f"{tls}/client.key", "defrag"),
    )


def _check_single_server(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    if len(snapshot.servers) == 1:
        yield AuditFinding(
            subject=snapshot.servers[0].subject,
            message="the only server: while it is down, the API is unavailable"
            " and nothing is scheduled, replaced or promoted",
            fix=Fix(
                "add two servers that are configured to join this one; this requires embedded etcd "
                "(cluster-init) or an external datastore",
                _join_config(snapshot),
                "k3s",
            ),
            lasting=True,
        )


def _check_even_members(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    count = len(snapshot.etcd_members)
    if count and count % 2 == 0:
        yield AuditFinding(
            subject="etcd",
            message=f"{count} members tolerate the loss of {(count - 1) // 2}, the same as {count - 1},"
            " but fail more often",
            fix=Fix("add a server that is configured to join the others, or remove one", _join_config(snapshot), "k3s"),
            lasting=count == 2,  # noqa: PLR2004 - with two members, losing either stops the cluster
        )


def _check_quorum_margin(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    members = snapshot.etcd_members
    down = [node.name for node in members if not node.ready]
    majority = len(members) // 2 + 1
    if len(members) >= _MIN_HA_SERVERS and down and len(members) - len(down) <= majority:
        yield AuditFinding(
            subject="etcd",
            message=f"{', '.join(sorted(down))} is down: one more failure loses the quorum and stops the cluster",
            fix=Fix(
                "repair the node, or delete it and join a replacement server",
                commands=tuple(shell_command("kubectl", "describe", "node", name) for name in sorted(down)),
            ),
            lasting=True,
        )


def _check_node_readiness(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    for node in snapshot.nodes:
        if not node.ready:
            yield AuditFinding(
                subject=node.subject,
                message="not ready: its pods are unavailable or add load to the other nodes",
                fix=Fix(
                    f"inspect the node and its log: journalctl --unit {'k3s' if node.is_server else 'k3s-agent'}",
                    commands=(shell_command("kubectl", "describe", "node", node.name),),
                ),
                lasting=True,
            )


def _node_location(snapshot: AuditSnapshot, node: NodeView) -> str:
    """Return a node's location from the provider or the zone label; empty if unknown."""
    for server in snapshot.hetzner_resources("servers"):
        if fields.text(server, "name") == node.name:
            return server_location(server)
    return node.labels.get(_ZONE_LABEL, "")


def _check_single_location(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    servers = [node for node in snapshot.nodes if node.is_server or node.is_etcd_member]
    locations = {_node_location(snapshot, node) for node in servers}
    if len(servers) >= _MIN_HA_SERVERS and len(locations) == 1 and locations != {""}:
        yield AuditFinding(
            subject="control plane",
            message=f"all {len(servers)} servers are in {locations.pop()}: an outage there stops the cluster",
            fix=Fix("spread the servers over the locations of one network zone; until then, keep a backup elsewhere"),
            data="everything since the last backup, if the location is lost permanently",
        )


def _check_shared_host(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    servers = [
        server
        for server in snapshot.hetzner_resources("servers")
        if fields.text(server, "name") in {node.name for node in snapshot.servers}
    ]
    locations = [server_location(server) for server in servers]
    colocated = [server for server in servers if locations.count(server_location(server)) > 1]
    if len(servers) >= _MIN_HA_SERVERS and any(
        fields.number(server, "placement_group", "id") is None for server in colocated
    ):
        yield AuditFinding(
            subject="control plane",
            message="servers without a placement group of type spread may run on one host and fail together",
            fix=Fix(
                "add all servers to one placement group; this requires powering them off, so do one at a time "
                "and wait until each is Ready again",
                commands=(" && ".join(_placement_group_commands(colocated)),),
            ),
            lasting=True,
        )


def _placement_group_commands(servers: list[dict[str, Any]]) -> Iterator[str]:
    """Yield commands to be joined with ``&&``, so that a failure never leaves two servers powered off.

    A node stays Ready until its loss is detected, so the commands first wait for the status Unknown. If that wait
    fails, for example because the kubeconfig points at this server, they power the server on and stop.
    """
    group = next((name for server in servers if (name := fields.text(server, "placement_group", "name"))), "")
    if not group:
        group = "k3s-servers"
        yield shell_command("hcloud", "placement-group", "create", "--name", group, "--type", "spread")
    for server in servers:
        if not fields.mapping(server, "placement_group"):
            name = fields.text(server, "name")
            power_on = shell_command("hcloud", "server", "poweron", name)
            yield shell_command("hcloud", "server", "shutdown", "--wait", "--wait-timeout", "5m", name)
            yield shell_command("hcloud", "server", "add-to-placement-group", "--placement-group", group, name)
            wait_until_down = shell_command(
                "kubectl", "wait", "--for=condition=Ready=Unknown", f"node/{name}", "--timeout=5m"
            )
            yield f"{wait_until_down} || {{ {power_on}; false; }}"
            yield power_on
            yield shell_command("kubectl", "wait", "--for=condition=Ready", f"node/{name}", "--timeout=10m")


def _check_sqlite(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    if snapshot.datastore == "sqlite":
        yield AuditFinding(
            subject="datastore",
            message="SQLite: k3s takes no snapshots of it, and no second server can join",
            fix=Fix(
                "move to embedded etcd with cluster-init, or make sure that drkit's backups run",
                {"cluster-init": True},
                "k3s",
            ),
            data="everything since drkit's last backup",
        )


def _check_version_skew(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    lowest = snapshot.server_version
    if lowest is None:
        return
    for node in snapshot.nodes:
        version = fields.parse_version(node.version)
        if version is None:
            continue
        problem = ""
        if node.is_server:
            problem = "more than one minor version ahead of another server" if version[1] - lowest[1] > 1 else ""
        elif version[:2] > lowest[:2]:
            problem = "newer than the API server"
        elif lowest[1] - version[1] > _MAX_KUBELET_SKEW:
            problem = "more than three minor versions behind the API server"
        if problem:
            yield AuditFinding(
                subject=node.subject,
                message=f"{node.version} is {problem}, which is v{lowest[0]}.{lowest[1]}",
                fix=Fix("upgrade servers first, one minor version at a time, then agents"),
            )


SERVER_RULES: Final = (
    AuditRule("one-server", HIGH, "There is one control-plane server", _SERVER_RUNBOOK, _check_single_server),
    AuditRule("etcd-even-members", HIGH, "etcd has an even number of members", _SERVER_RUNBOOK, _check_even_members),
    AuditRule(
        "etcd-without-margin", CRITICAL, "One more failure loses the etcd quorum", _SERVER_RUNBOOK, _check_quorum_margin
    ),
    AuditRule("node-not-ready", HIGH, "A node is not ready", _SERVER_RUNBOOK, _check_node_readiness),
    AuditRule("servers-in-one-place", LOW, "All servers are in one location", _SERVER_RUNBOOK, _check_single_location),
    AuditRule(
        "servers-may-share-a-host", MEDIUM, "Servers may share a host", _SERVER_RUNBOOK, _check_shared_host, (PROVIDER,)
    ),
    AuditRule("sqlite", MEDIUM, "The datastore is SQLite", _SERVER_RUNBOOK, _check_sqlite, (DATASTORE,)),
    AuditRule("version-skew", HIGH, "k3s versions are too far apart", _SERVER_RUNBOOK, _check_version_skew),
)


def _check_quota(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    for member in snapshot.etcd:
        if member.quota and member.size >= _QUOTA_WARNING_RATIO * member.quota:
            yield AuditFinding(
                subject=f"etcd of {member.node}",
                message=f"{member.size // _MIB} of {member.quota // _MIB} MiB used:"
                " at the quota, etcd rejects all writes",
                fix=Fix(
                    "find what fills it, then defragment one member at a time; a larger quota only buys time",
                    {"etcd-arg": [f"quota-backend-bytes={max(_SUGGESTED_QUOTA_BYTES, 2 * member.quota)}"]},
                    "k3s",
                ),
                lasting=True,
            )


def _check_fragmentation(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    for member in snapshot.etcd:
        if member.size >= _MIN_DEFRAGMENT_BYTES and 0 < member.in_use < _MIN_IN_USE_RATIO * member.size:
            yield AuditFinding(
                subject=f"etcd of {member.node}",
                message=f"only {member.in_use // _MIB} of {member.size // _MIB} MiB are in use:"
                " the rest inflates snapshots",
                fix=Fix(
                    f"defragment on {member.node}; do one member at a time, the leader last",
                    commands=(_defragment_command(snapshot, member.node),),
                ),
            )


def _check_member_distance(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    members = {node.name for node in snapshot.etcd_members}
    public = [
        node.name
        for node in snapshot.etcd_members
        if any(arg.partition("=")[0].lstrip("-") in _MULTICLOUD_OPTIONS for arg in snapshot.k3s_args(node))
    ]
    zones = {
        fields.text(server, "location", "network_zone") or fields.text(server, "datacenter", "location", "network_zone")
        for server in snapshot.hetzner_resources("servers")
        if fields.text(server, "name") in members
    } - {""}
    if len(members) > 1 and (public or len(zones) > 1):
        route = f"across {', '.join(sorted(zones))}" if len(zones) > 1 else f"over the internet ({', '.join(public)})"
        yield AuditFinding(
            subject="etcd",
            message=f"members communicate {route}: high latency causes repeated leader elections",
            fix=Fix("keep all members in one network zone, and run only agents elsewhere"),
            seconds=_ELECTION_SECONDS,
        )


ETCD_RULES: Final = (
    AuditRule("etcd-near-quota", HIGH, "etcd's database is near its quota", _ETCD_RUNBOOK, _check_quota, (ETCD,)),
    AuditRule("etcd-fragmented", LOW, "etcd's database is fragmented", _ETCD_RUNBOOK, _check_fragmentation, (ETCD,)),
    AuditRule(
        "etcd-across-clouds", MEDIUM, "etcd's members are far from each other", _ETCD_RUNBOOK, _check_member_distance
    ),
)
