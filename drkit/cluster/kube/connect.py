"""Connect to the cluster of ``drkit.yaml``, and to no other.

A kubeconfig can change its context, and a machine can get a new k3s. So each client first asks which cluster it has
reached; see ``drkit.config.cluster_identity``.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import closing, suppress
from functools import partial
from http import HTTPStatus
from pathlib import Path

from drkit.cluster.kube import client, fields, kubeconfig
from drkit.cluster.kube.client import HttpApi
from drkit.cluster.kube.restore_record import REHEARSAL_KEY, query_restore_record
from drkit.cluster.kube.ssh_tunnel import SshTransport
from drkit.cluster.kube.transport import DEFAULT_LIMITS, FAIL_FAST_LIMITS, RequestLimits
from drkit.cluster.nodes.base import Node
from drkit.cluster.nodes.inventory import connect_node
from drkit.common.errors import ConfigurationError, KubeRefused, OtherCluster, SourceFailed
from drkit.config.cluster_identity import expected_uid, update_identity
from drkit.config.sections import IN_CLUSTER, ClusterConfig, Server

_NOT_VISIBLE = frozenset({HTTPStatus.FORBIDDEN, HTTPStatus.NOT_FOUND})

_log = logging.getLogger(__name__)


def connect_cluster(cluster: ClusterConfig, limits: RequestLimits = DEFAULT_LIMITS) -> HttpApi | None:
    """Return an API client without sending a request, or None if no kubeconfig is configured.

    ``cluster.kubeconfig`` is the path of a file, ``in-cluster`` for this pod's service account, or ``ssh`` for a tunnel
    to a k3s server. If it leads to another cluster, each request raises ``OtherCluster``.

    Raises:
        ConfigurationError: the kubeconfig is missing or invalid, or ``ssh`` is set without ``cluster.servers``.
    """
    if cluster.kubeconfig is None:
        return None

    if isinstance(cluster.kubeconfig, Path):
        api = client.connect(kubeconfig.load_kubeconfig(cluster.kubeconfig), limits)
    elif cluster.kubeconfig == IN_CLUSTER:
        api = client.connect(kubeconfig.load_in_cluster_access(), limits)
    else:
        return connect_to_servers(cluster, limits)

    return bound_to(cluster, api)


def connect_to_servers(cluster: ClusterConfig, limits: RequestLimits) -> HttpApi:
    """Return a client that tunnels to one of ``cluster.servers``, whatever the kubeconfig is."""
    k3s_servers = _require_servers(cluster)
    nodes = [connect_node(server.name, server.address or server.name, cluster.ssh) for server in k3s_servers]
    return bound_to(cluster, connect_over_ssh(nodes, limits))


def bound_to(cluster: ClusterConfig, api: HttpApi) -> HttpApi:
    """Return the client as one that raises ``OtherCluster`` unless it has reached the cluster of these settings."""
    return api.checked_by(partial(require_own_cluster, cluster))


def require_own_cluster(cluster: ClusterConfig, api: HttpApi) -> None:
    """Compare the cluster that answers with the setup's. If that is not known yet, record this one.

    Raises:
        OtherCluster: they differ.
        SourceFailed: the API does not respond, or does not show which cluster it is.
    """
    expected = expected_uid(cluster)
    try:
        actual = query_cluster_uid(api)
    except KubeRefused as error:
        if expected:
            raise
        _log.info("not recording which cluster this is: %s", error.message)
        return

    if not expected:
        update_identity(cluster, uid=actual)
    elif actual != expected:
        raise OtherCluster(
            f"{api.server} is not the cluster {cluster.name}: its UID is {actual or 'missing'}, not {expected};"
            " nothing was read from it or changed",
            f"point cluster.kubeconfig and cluster.servers at {cluster.name}, or switch the kubeconfig's context back\n"
            "to back up a second cluster, give it its own setup: drkit init --config NEW_DIR/drkit.yaml\n"
            "if drkit has rebuilt this cluster: drkit restore protect\n"
            "if you have reinstalled only one of several k3s servers: drkit restore --node NAME\n"
            "if you have reinstalled it, get its data back: drkit restore --kubeconfig FILE\n"
            "to continue the old cluster's backups with this one as it is, set cluster.uid to its UID",
        )


def require_own_servers(cluster: ClusterConfig, servers: Sequence[Node]) -> None:
    """Raise ``OtherCluster`` if the k3s servers run another cluster. A k3s that is stopped cannot tell, and passes."""
    with closing(connect_over_ssh(servers, FAIL_FAST_LIMITS)) as api, suppress(SourceFailed):
        require_own_cluster(cluster, api)


def query_cluster_uid(api: HttpApi) -> str:
    """Return the UID of ``kube-system``, or raise ``SourceFailed``. For a clone in a rehearsal, its id is appended."""
    # The account for backups may list namespaces, but not get one.
    namespaces = fields.items(api.get("/api/v1/namespaces?fieldSelector=metadata.name%3Dkube-system"), "items")
    uids = {fields.name(namespace): fields.text(namespace, "metadata", "uid") for namespace in namespaces}
    uid = uids.get("kube-system", "")

    try:
        record = query_restore_record(api)
    except KubeRefused as error:
        if error.status not in _NOT_VISIBLE:
            raise
        return uid

    return f"{uid} (rehearsal {record.get('restore')})" if REHEARSAL_KEY in record else uid


def connect_over_ssh(servers: Sequence[Node], limits: RequestLimits = DEFAULT_LIMITS) -> HttpApi:
    """Return a client that, on first use, opens an SSH tunnel to the first of these k3s servers that is reachable."""
    return HttpApi(SshTransport(servers, limits))


def _require_servers(cluster: ClusterConfig) -> Sequence[Server]:
    if not cluster.servers:
        raise ConfigurationError(
            "cluster.kubeconfig: ssh requires cluster.servers to tunnel to the API",
            "add cluster: {servers: [{name: k3s-1, address: 10.0.0.2}]}",
        )
    return cluster.servers
