"""A disposable lab, for the user's own tests."""

from __future__ import annotations

import secrets
from pathlib import Path
from typing import Self

from drkit.api.child_process import run_command
from drkit_lab.generated_files import locate_lab_files


class K3sLab:
    """A new lab for the duration of a ``with`` block. After a kill, remove it with ``drkit lab down``.

    Args:
        workload: whether to deploy the sample application, with its ingress and its PostgreSQL cluster.

    Attributes:
        name: the lab's name, which is also the cluster's.
        address: that of the lab's load balancer, which this machine reaches on the ports 80 and 443.
    """

    def __init__(self, *, servers: int = 1, agents: int = 2, workload: bool = True) -> None:
        # The name is always new, so that the end of the block cannot remove a lab that the user has made.
        self.name = f"tests-{secrets.token_hex(4)}"
        self._options = {"name": self.name, "servers": servers, "agents": agents, "workload": workload}
        self.address = ""

    @property
    def config(self) -> Path:
        """The lab's ``drkit.yaml``."""
        return locate_lab_files(self.name).config

    @property
    def kubeconfig(self) -> Path:
        """The administrator's kubeconfig, which works on this machine."""
        return locate_lab_files(self.name).kubeconfig

    def __enter__(self) -> Self:
        """Create the lab, and wait until it is ready.

        Raises:
            drkit.api.CommandFailed: the lab did not start. What it had created is removed.
        """
        try:
            _, status = run_command("lab up", self._options)
        except BaseException:
            self.__exit__()
            raise

        self.address = status["load_balancer"]["address"]
        return self

    def __exit__(self, *_: object) -> None:
        run_command("lab down", {"name": self.name})
