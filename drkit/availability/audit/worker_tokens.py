"""Find the workers that join the cluster with the k3s server's token. No token enters the audit's snapshot."""

from __future__ import annotations

from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

from drkit.availability.audit.snapshot import CERTIFICATES, TOKENS, AuditSnapshot
from drkit.cluster import k3s
from drkit.cluster.nodes.inventory import connect_machine, merge_members
from drkit.cluster.nodes.k3s_settings import read_k3s_settings, read_matching_files
from drkit.cluster.views.nodes import NodeView
from drkit.common.errors import DrkitError, SourceFailed
from drkit.common.redaction import register_secret
from drkit.config.sections import ClusterConfig

_PARALLEL_LOGINS = 8


def with_worker_tokens(snapshot: AuditSnapshot, cluster: ClusterConfig) -> AuditSnapshot:
    """Return the snapshot with ``workers_with_server_token``. Call this after ``with_k3s_servers``.

    If a worker cannot be read and no other has the token, the part is unknown, so its rule is not called passed.
    """
    nodes = merge_members(cluster.servers, snapshot.nodes)
    workers = [node for node in nodes if not node.is_server]
    if not workers:
        return snapshot
    if CERTIFICATES in snapshot.unknown:  # the files of no k3s server could be read
        return snapshot.with_unknown([TOKENS], snapshot.unknown[CERTIFICATES])

    try:
        server_password = _read_server_password((node for node in nodes if node.is_server), cluster)
    except DrkitError as error:
        return snapshot.with_unknown([TOKENS], error.message)

    with ThreadPoolExecutor(_PARALLEL_LOGINS, "workers") as pool:
        passwords = {worker.name: pool.submit(_read_password, worker, cluster) for worker in workers}

    holders = []
    problems = []
    for name, password in passwords.items():
        try:
            if password.result() == server_password:
                holders.append(name)
        except DrkitError as error:
            problems.append(error.message)

    if problems and not holders:
        return snapshot.with_unknown([TOKENS], "; ".join(problems))
    return replace(snapshot, workers_with_server_token=tuple(holders), limitations=(*snapshot.limitations, *problems))


def _read_server_password(servers: Iterable[NodeView], cluster: ClusterConfig) -> str:
    problems = []
    for server in servers:
        try:
            return _read_password(server, cluster)
        except DrkitError as error:
            problems.append(error.message)

    raise SourceFailed("; ".join(problems) or "no k3s server was queried")


def _read_password(machine: NodeView, cluster: ClusterConfig) -> str:
    """Return the secret part of a node's token, which is the same in its short and its full form."""
    node = connect_machine(cluster, machine)
    settings = read_k3s_settings(node, k3s.SERVER_UNIT if machine.is_server else k3s.AGENT_UNIT)
    file = f"{settings.server_directory}/token" if machine.is_server else settings.token_file

    token = settings.token
    if file:
        token = read_matching_files(node, [file]).get(file, b"").decode(errors="replace") or token

    if not token:
        raise SourceFailed(f"{machine.name}: no token was found in the configuration of k3s")
    return register_secret(k3s.token_password(token))
