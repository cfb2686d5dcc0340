"""The lab as a container of testcontainers, for the user's own tests."""

from __future__ import annotations

import secrets
from pathlib import Path
from typing import Self

from testcontainers.core.container import DockerContainer

from drkit.api.child_process import run_command
from drkit_lab.generated_files import locate_lab_files
from drkit_lab.topology import NODE_IMAGE, ContainerRole


class K3sLab(DockerContainer):
    """A new lab, which ``start`` creates with ``drkit lab up``, and ``stop`` removes with all its containers.

    Methods such as ``exec`` and ``get_logs`` apply to the first k3s server. The lab chooses its own images, ports and
    mounts, so the methods ``with_…`` have no effect. Ryuk does not know the lab: after a kill, run ``drkit lab down``.

    Args:
        workload: whether to deploy the sample application, with its ingress and its PostgreSQL cluster.

    Attributes:
        name: the lab's name, which is also the cluster's.
    """

    def __init__(self, *, servers: int = 1, agents: int = 2, workload: bool = True) -> None:
        super().__init__(NODE_IMAGE)

        # The name is always new, so that stop() cannot remove a lab that the user has made.
        self.name = f"tests-{secrets.token_hex(4)}"
        self._options = {"name": self.name, "servers": servers, "agents": agents, "workload": workload}
        self._balancer_address = ""

    @property
    def config(self) -> Path:
        """The lab's ``drkit.yaml``."""
        return locate_lab_files(self.name).config

    @property
    def kubeconfig(self) -> Path:
        """The administrator's kubeconfig, which works on this machine."""
        return locate_lab_files(self.name).kubeconfig

    def start(self) -> Self:
        """Create the lab, and wait until it is ready.

        Raises:
            drkit.api.CommandFailed: the lab did not start.
        """
        _, status = run_command("lab up", self._options)

        server = next(node for node in status["nodes"] if node["role"] == ContainerRole.SERVER)
        self._container = self.get_docker_client().client.containers.get(server["container"])
        self._balancer_address = status["load_balancer"]["address"]
        return self

    def stop(self, force: bool = True, delete_volume: bool = True) -> None:  # noqa: FBT001, FBT002 - inherited
        """Remove the lab, even one that has not started completely."""
        self._container = None
        super().stop(force, delete_volume)

        run_command("lab down", {"name": self.name})

    def get_container_host_ip(self) -> str:
        """Return the address of the lab's load balancer."""
        return self._balancer_address

    def get_exposed_port(self, port: int) -> int:
        """Return the same port, 80 or 443: this machine reaches the load balancer directly."""
        return port
