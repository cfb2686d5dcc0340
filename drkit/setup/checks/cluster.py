"""``drkit check`` for the cluster: its API server, its machines, and the sources that are read through them.

A check fails by raising an error. Otherwise it returns a finding, or just the message of its success.
"""

from __future__ import annotations

import time
from functools import partial

from drkit.cluster.kube import connect
from drkit.cluster.kube.client import HttpApi
from drkit.cluster.kube.transport import RequestLimits
from drkit.cluster.nodes import datastore_type, inventory
from drkit.cluster.nodes.base import Node
from drkit.cluster.nodes.inventory import connect_machine
from drkit.cluster.nodes.ssh import SshNode
from drkit.cluster.views.nodes import NodeView
from drkit.common.check_runner import CheckSpec, passed, warning
from drkit.common.errors import SourceFailed
from drkit.common.findings import Finding
from drkit.common.process import DeadlineExceeded, tail
from drkit.config.model import Config
from drkit.setup.checks import vaults
from drkit.setup.checks.permissions import permission_checks
from drkit.sources.commands.source import check_command
from drkit.sources.postgres.checks import cnpg_checks
from drkit.sources.volumes.checks import volume_checks

_COMMAND_SECONDS = 30.0
_LIMITS = RequestLimits(connections=8, rate=50.0, connect_seconds=5.0, read_seconds=20.0, attempts=2)
_SECRETS_PATH = "/api/v1/secrets"
"""The resource that an account with too few permissions is most likely to be denied."""


def cluster_access_checks(config: Config) -> list[CheckSpec]:
    """Return the checks of the cluster, including one for each node. This asks the API server for the nodes.

    Raises:
        ConfigurationError: the kubeconfig is invalid.
    """
    api = connect.connect_cluster(config.cluster, _LIMITS)  # None without cluster.kubeconfig

    checks = []
    if api:
        checks.append(CheckSpec("cluster API", partial(_check_api, api)))

    for node in inventory.cluster_machines(config.cluster, api):
        checks.append(CheckSpec(f"node {node.name}", partial(_check_machine, config, node)))
    for machine in inventory.etcd_machines(config.cluster):
        checks.append(CheckSpec(f"etcd machine {machine.name}", partial(_check_machine, config, machine)))

    if api:
        checks += cnpg_checks(config, api)
        checks += volume_checks(config, api)
        for entry in config.command_sources:
            checks.append(CheckSpec(entry.source, partial(check_command, entry, api, config)))
        checks += permission_checks(config, api)

    return checks


def _check_api(api: HttpApi) -> str:
    version = api.get("/version").get("gitVersion", "of unknown version")
    discovery = api.discover()
    next(iter(api.pages(_SECRETS_PATH)))  # one page shows that the account may list them

    message = f"{api.server}: Kubernetes {version}, {len(discovery.resources)} kinds of objects"
    if discovery.failed:
        message += f"; unavailable API groups: {', '.join(sorted(discovery.failed))}"
    return message


def _check_machine(config: Config, machine: NodeView) -> Finding:
    connection = connect_machine(config.cluster, machine)

    try:
        return _inspect_machine(connection, machine)
    except DeadlineExceeded as error:
        raise SourceFailed(f"{machine.name}: {error}", "check the load on the node: uptime, dmesg") from error
    finally:
        if isinstance(connection, SshNode):
            connection.close()


def _inspect_machine(connection: Node, machine: NodeView) -> Finding:
    """Require a login as root, warn of a wrong clock, and report the version of k3s or of the kernel."""
    version_command = ["k3s", "--version"] if machine.is_server else ["uname", "-srm"]
    details = [_first_output_line(connection, version_command)]

    uid = _first_output_line(connection, ["id", "-u"])
    if uid != "0":
        raise SourceFailed(
            f"{machine.name}: {machine.address}: drkit logs in as uid {uid}, but needs root",
            "set cluster: {ssh: {user: root}} and add drkit's key to /root/.ssh/authorized_keys on the node",
        )

    if machine.is_server:
        k3s_server = datastore_type.inspect_k3s_server(connection)
        details.append(f"datastore: {datastore_type.detect_datastore(k3s_server)}")

    before = time.time()
    remote_time = _first_output_line(connection, ["date", "+%s.%N"])
    skew = vaults.compute_skew(before, remote_time, after=time.time())
    if skew:
        details.append(str(skew))

    message = f"{machine.address}: {'; '.join(details)}"
    if skew and skew.excessive:
        return warning(message, vaults.NTP_HINT)
    return passed(message)


def _first_output_line(connection: Node, argv: list[str]) -> str:
    result = connection.run(argv, deadline=_COMMAND_SECONDS)
    if result.status != 0:
        program = argv[0]
        message = f"{connection.name}: {program} exited with status {result.status}: {tail(result.stderr)}"
        hint = "cluster.servers must list only nodes that run k3s server" if program == "k3s" else ""
        raise SourceFailed(message, hint)

    lines = result.stdout.decode(errors="replace").splitlines()
    return lines[0] if lines else "no output"
