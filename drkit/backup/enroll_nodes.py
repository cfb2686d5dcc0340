"""Get access to a node that has joined the cluster after ``drkit init``, with no command from the user.

Such a node does not know drkit's SSH key, and drkit does not know its host key. A short-lived pod on it installs the
one and reports the other. So the trust comes from the API server, whose certificate drkit has pinned.

This happens only until drkit has logged in to a node once. If the user then removes the key, it stays removed.
"""

from __future__ import annotations

import getpass
import secrets
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial

from ruamel.yaml import YAML
from ruamel.yaml.error import YAMLError

from drkit.cluster import host_keys
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeClient, Object, list_items, read_to_end
from drkit.cluster.nodes.base import Node
from drkit.cluster.nodes.inventory import enrolled_known_hosts, ssh_address
from drkit.cluster.nodes.owner_keys import authorize_command, is_personal
from drkit.cluster.views.nodes import NodeView
from drkit.cluster.views.pods import PodView
from drkit.common import process, safe_yaml, stall_timer
from drkit.common.errors import DrkitError, NodeUnreachable, SourceFailed
from drkit.common.progress import Reporter
from drkit.common.state import state_dir
from drkit.common.state_files import StateFile
from drkit.common.waiting import NotReady, wait_for
from drkit.config.sections import ClusterConfig
from drkit.sources.interfaces.source_discovery import DiscoveryCall
from drkit.target.machines import authorized_key
from drkit.vault.points.archive_names import slug

_NAMESPACE = "kube-system"
_PODS = f"/api/v1/namespaces/{_NAMESPACE}/pods"
_HELPER_CONFIG = f"/api/v1/namespaces/{_NAMESPACE}/configmaps?fieldSelector=metadata.name%3Dlocal-path-config"
"""It names the BusyBox image that k3s uses for local volumes, which is also in its bundle for air-gapped nodes."""

_PARALLEL_NODES = 8
_LOGIN_SECONDS = 60.0
_START_SECONDS = 120
_MAX_OUTPUT_BYTES = 64 * 1024

# Runs a command as a user, and prints the host keys: those in the usual place, and those that sshd is configured with.
_SCRIPT = """set -e
HOME=$(getent passwd "$1" | cut -d: -f6) setpriv --reuid="$1" --regid="$(id -g "$1")" --clear-groups sh -c "$2" >&2
configured=$(/usr/sbin/sshd -T | sed -n '/^hostkey /{s///; s/$/.pub/; p}')
cat /etc/ssh/ssh_host_*_key.pub $configured | sort -u
"""


def enroll_new_nodes(discovery: DiscoveryCall, reporter: Reporter) -> bool:
    """Return whether a node was enrolled, which then needs a new connection. A failure is only a warning."""
    cluster = discovery.config.cluster
    api = discovery.api
    if api is None or is_personal(cluster.ssh.key):  # the user's own key is not for drkit to distribute
        return False

    record = StateFile[list[str]](state_dir() / "nodes" / f"{slug(cluster.name)}.json", list[str], default=[])
    known = set(record.read())

    pairs = zip(discovery.machines, discovery.nodes, strict=True)
    new_nodes = [(machine, node) for machine, node in pairs if machine.ready and machine.uid not in known]
    if not new_nodes:
        return False

    with process.thread_pool(_PARALLEL_NODES, "enroll") as pool:
        logins = [(machine, pool.submit(_try_login, node)) for machine, node in new_nodes]

    has_enrolled = False
    for machine, login in logins:
        error = login.result()
        if error is None:
            known.add(machine.uid)
        elif error.final:  # a key is the cause, and not the network
            has_enrolled |= _enroll_or_warn(api, cluster, machine, reporter)

    record.write(sorted(known))
    return has_enrolled


def _try_login(node: Node) -> NodeUnreachable | None:
    try:
        node.run(["true"], deadline=_LOGIN_SECONDS)
    except NodeUnreachable as error:
        return error
    except process.DeadlineExceeded as error:
        return NodeUnreachable(str(error))

    return None


def _enroll_or_warn(api: KubeClient, cluster: ClusterConfig, machine: NodeView, reporter: Reporter) -> bool:
    try:
        with reporter.task(machine.name, step=f"getting access to the new node {machine.name}"):
            _enroll(api, cluster, machine)
    except DrkitError as error:
        process.check_interrupt()
        reporter.warn(f"cannot get access to the new node {machine.name}: {error.message}; run: drkit init")
        return False

    reporter.note(f"new node {machine.name}: installed drkit's SSH key, and recorded its host key")
    return True


def _enroll(api: KubeClient, cluster: ClusterConfig, machine: NodeView) -> None:
    key_type, key, *_comment = authorized_key("cluster", cluster.ssh).split()
    user = cluster.ssh.user or getpass.getuser()
    command = ["chroot", "/host", "/bin/sh", "-c", _SCRIPT, "sh", user, authorize_command(f"{key_type} {key}")]

    with _helper_pod(api, machine) as pod, api.execute(_NAMESPACE, pod, "enroll", command) as running:
        read = partial(read_to_end, running, keep_bytes=_MAX_OUTPUT_BYTES)
        output = stall_timer.StallTimer(_LOGIN_SECONDS).run(read)

    # The node writes these lines, so it may choose the keys, but not the host that they are for.
    reported = host_keys.parse_host_keys("".join(f"node {line}\n" for line in output.splitlines()))
    if not reported:
        raise SourceFailed("its host keys were not found")

    file = enrolled_known_hosts(cluster, machine)
    keys = {ssh_address(cluster, machine): [f"{key.kind} {key.key}" for key in reported]}
    host_keys.write_known_hosts(file, keys, cluster.ssh.port or host_keys.SSH_PORT, others=[cluster.ssh.known_hosts])


@contextmanager
def _helper_pod(api: KubeClient, machine: NodeView) -> Iterator[str]:
    """Run a pod that has the node's files at ``/host`` during the block, and yield its name."""
    pod = _build_pod(machine, _helper_image(api))
    name = fields.name(pod)

    def require_running() -> None:
        listed = list_items(api, f"{_PODS}?fieldSelector=metadata.name%3D{name}")
        current = PodView.of(listed[0] if listed else pod)

        if current.has_ended:
            raise SourceFailed(f"the pod {_NAMESPACE}/{name} did not start; the events of that namespace say why")
        if current.phase != "Running":
            raise NotReady(current.state)

    try:
        api.create(_PODS, pod)
        wait_for(f"the pod {_NAMESPACE}/{name}", require_running, seconds=_START_SECONDS)
        yield name
    finally:
        with process.cleaning_up(), suppress(SourceFailed):  # it also ends by itself
            api.delete(f"{_PODS}/{name}")


def _helper_image(api: KubeClient) -> str:
    for config_map in list_items(api, _HELPER_CONFIG):
        with suppress(YAMLError, LookupError, TypeError):
            helper = safe_yaml.load(fields.strings(config_map, "data")["helperPod.yaml"], YAML(typ="safe", pure=True))
            return str(helper["spec"]["containers"][0]["image"])

    raise SourceFailed("k3s's local storage is disabled, so no image with a shell is known")


def _build_pod(machine: NodeView, image: str) -> Object:
    """Return the pod. Its controller is the Node, so that no restore recreates it if a backup has caught it."""
    container = {
        "name": "enroll",
        "image": image,
        "imagePullPolicy": "IfNotPresent",
        "command": ["sleep", str(2 * _START_SECONDS)],
        # SELinux keeps containers of another type out of ~/.ssh; see container_selinux(8).
        "securityContext": {"runAsUser": 0, "seLinuxOptions": {"type": "spc_t"}},
        "volumeMounts": [{"name": "host", "mountPath": "/host"}],
    }
    owner = {"apiVersion": "v1", "kind": "Node", "name": machine.name, "uid": machine.uid, "controller": True}

    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": f"drkit-enroll-{secrets.token_hex(5)}", "ownerReferences": [owner]},
        "spec": {
            "nodeName": machine.name,
            "containers": [container],
            "volumes": [{"name": "host", "hostPath": {"path": "/"}}],
            "tolerations": [{"operator": "Exists"}],
            "restartPolicy": "Never",
            "terminationGracePeriodSeconds": 0,
            "automountServiceAccountToken": False,
        },
    }
