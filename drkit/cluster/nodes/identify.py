"""Learn the SSH host key of a node from nothing but a kubeconfig, without trusting the first key that is offered.

drkit logs in with the offered key, and reads the kubelet's client certificate and its private key. It then asks the API
server, which the kubeconfig authenticates, whose credentials these are. Only the node itself has them.

A machine in the middle cannot fetch them from the node: the signature of a login with a public key is valid for one
session only (RFC 4252, section 7). It learns nothing either, because drkit sends no data until the proof has succeeded.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from tempfile import gettempdir
from typing import NamedTuple

from drkit.cluster import k3s
from drkit.cluster.host_keys import SSH_PORT, UntrustedHostKey, write_known_hosts
from drkit.cluster.kube import fields
from drkit.cluster.kube.client import connect
from drkit.cluster.kube.kubeconfig import ApiAccess, KubeCredentials
from drkit.cluster.nodes.inventory import is_local_address
from drkit.cluster.nodes.ssh import SshNode
from drkit.cluster.views.nodes import NodeView
from drkit.common import state
from drkit.common.errors import ConfigurationError, PreflightFailed, SourceFailed
from drkit.common.process import DeadlineExceeded
from drkit.config.sections import SshConfig

_REVIEWS = "/apis/authentication.k8s.io/v1/selfsubjectreviews"


class NodeLogin(NamedTuple):
    """An address that leads to a node, and its keys as ``ssh-ed25519 AAAA…``. This machine needs no key."""

    address: str
    host_keys: tuple[str, ...]


def identify_node(node: NodeView, further_addresses: Iterable[str], ssh: SshConfig, access: ApiAccess) -> NodeLogin:
    """Return the first address at which the node proves its identity. Its own addresses go first. Nothing is changed.

    Raises:
        PreflightFailed: there is no such address. The message has the reason for each one.
    """
    if not ssh.jump and is_local_address(node.address):
        return NodeLogin(node.address, host_keys=())

    failures = []
    for address in dict.fromkeys((node.address, *reversed(node.ips), *further_addresses)):
        try:
            return NodeLogin(address, _prove_host_keys(node, address, ssh, access))
        except (SourceFailed, ConfigurationError, DeadlineExceeded) as error:
            failures.append(f"  at {address}: {'; '.join(str(error).splitlines())}")

    raise PreflightFailed("\n".join([f"cannot log in to node {node.name}; nothing was changed", *failures]))


def pin_host_keys(file: Path, logins: Iterable[NodeLogin], ssh: SshConfig) -> SshConfig:
    """Write a known_hosts file for the nodes and any jump host, and return the settings that use it."""
    jump_host_files = [ssh.known_hosts] if ssh.jump else []
    write_known_hosts(file, dict(logins), ssh.port or SSH_PORT, others=jump_host_files)
    return ssh.model_copy(update={"known_hosts": file})


def _prove_host_keys(node: NodeView, address: str, ssh: SshConfig, access: ApiAccess) -> tuple[str, ...]:
    # A known key proves nothing: an old node may have had this address, and may still answer there.
    login = NodeLogin(address, host_keys=())
    try:
        credentials = _read_kubelet_credentials(node, login, ssh)
    except UntrustedHostKey as error:
        if error.offered.host != address:  # it is the key of a jump host
            raise
        login = NodeLogin(address, (f"{error.offered.kind} {error.offered.key}",))
        credentials = _read_kubelet_credentials(node, login, ssh)

    problem = f"the machine has not proved to be {node.name}"
    try:
        user = _query_user(replace(access, credentials=credentials))
    except (SourceFailed, ConfigurationError) as error:
        raise SourceFailed(f"{problem}: the API server did not accept its certificate: {error.message}") from error

    if user != f"system:node:{node.name}":
        raise SourceFailed(f"{problem}: the API server knows it as {user}")
    return login.host_keys


def _read_kubelet_credentials(node: NodeView, login: NodeLogin, ssh: SshConfig) -> KubeCredentials:
    *_, directory = (k3s.DATA_DIRECTORY, *fields.flag_values(node.k3s_args, "data-dir"))
    path = f"{directory}/agent/client-kubelet"

    with state.workspace(Path(gettempdir())) as scratch:
        pinned = pin_host_keys(scratch / "known_hosts", [login], ssh)
        with closing(SshNode(node.name, login.address, pinned)) as machine:
            certificate = machine.read(f"{path}.crt")
            key = machine.read(f"{path}.key")

    if not (certificate and key):
        raise SourceFailed(f"the machine is no node of k3s: {path}.crt or its key is missing")
    return KubeCredentials(certificate=certificate, key=key)


def _query_user(access: ApiAccess) -> str:
    with closing(connect(access)) as api:
        review = api.create(_REVIEWS, {"apiVersion": "authentication.k8s.io/v1", "kind": "SelfSubjectReview"})

    return fields.text(review, "status", "userInfo", "username")
