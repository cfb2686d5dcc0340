"""The fault kinds that a scenario can use, with their options.

``Injection.options`` has all fields of the kind's option model, with times in seconds and sizes in bytes.
``drkit.drill.choose`` adds the keys listed in ``FaultKind.discovered``:

- ``peers``: the addresses and pod ranges of the other nodes: ``["10.0.0.3", "10.42.1.0/24"]``.
- ``servers``: the API endpoints: ``["10.0.0.2:6443"]``.
- ``each_server``: one list of API endpoints per server.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

from pydantic import ConfigDict, Field, model_validator

from drkit.config.model import Model
from drkit.drill.scenario.quantities import Bytes, Seconds

if TYPE_CHECKING:
    from typing import Self

NODE, POD = "node", "pod"
PEERS, SERVERS, EACH_SERVER = "peers", "servers", "each_server"


class Options(Model):
    """Base class of fault options. Field docstrings become descriptions in the JSON schema."""

    model_config = ConfigDict(use_attribute_docstrings=True)


class Nothing(Options):
    """This fault has no options."""


class SlowNetwork(Options):
    """The delay and loss of outgoing packets."""

    delay: Seconds = 0.0
    """The delay added to each packet."""
    jitter: Seconds = 0.0
    """The maximum deviation from the delay."""
    loss_percent: float = Field(default=0.0, ge=0, le=100)
    """The percentage of packets to drop."""
    to: Literal["peers", "all"] = "peers"
    """Affect only packets to other nodes, or all packets, including SSH."""

    @model_validator(mode="after")
    def _does_something(self) -> Self:
        if not (self.delay or self.loss_percent):
            raise ValueError("expected a delay, a loss_percent, or both")
        if self.jitter > self.delay:
            raise ValueError("expected a jitter that is no longer than the delay")
        return self


class FillDisk(Options):
    """The file system to fill and the space to leave free."""

    path: str = Field(default="/var/lib/rancher", pattern=r"^(/[A-Za-z0-9._-]+)+$")
    """A directory on the file system to fill."""
    leave_bytes: Bytes = 0


class PressMemory(Options):
    """The memory to leave for other processes."""

    leave_bytes: Bytes = 128 * 2**20


class KillProcess(Options):
    """The process and the signal. Embedded ``etcd`` is k3s itself; ``postgres`` is the node's postmaster."""

    process: Literal["etcd", "k3s", "containerd", "postgres"]
    signal: Literal["KILL", "TERM", "STOP"] = "KILL"
    """``STOP`` freezes the process until the revert."""


class RestartService(Options):
    """The systemd unit to restart. On an agent, ``k3s`` stands for ``k3s-agent``."""

    unit: str = Field(default="k3s", pattern=r"^[A-Za-z0-9][A-Za-z0-9:_.@-]*$", max_length=200)


class DeletePod(Options):
    """How the pod is terminated."""

    grace: int | None = Field(default=None, ge=0, le=3600)
    """The grace period in seconds. Defaults to the pod's own."""


@dataclass(frozen=True)
class Kind:
    """The definition of a fault kind.

    Attributes:
        target_type: ``node`` or ``pod``.
        discovered: the options that are filled in from the cluster.
    """

    does: str
    hits: str
    options: type[Options] = Nothing
    found: tuple[str, ...] = ()


KINDS: dict[str, Kind] = {
    "power-off": Kind("power the server off, then on again", NODE),
    "reset": Kind("hard-reset the server", NODE),
    "detach": Kind("remove the node from the load balancer's targets", NODE),
    "isolate": Kind("block traffic between the node and its peers", NODE, found=(PEERS,)),
    "isolate-from-api": Kind("block traffic between the node and all API servers", NODE, found=(SERVERS,)),
    "block-client": Kind(
        "block traffic between the node and its current API server", NODE, found=(EACH_SERVER,)
    ),
    "slow-network": Kind("delay or drop the node's outgoing packets", NODE, SlowNetwork, (PEERS,)),
    "fill-disk": Kind("fill a file system on the node", NODE, FillDisk),
    "press-memory": Kind("allocate most of the node's memory", NODE, PressMemory),
    "kill-process": Kind("send a signal to a process on the node", NODE, KillProcess),
    "restart-service": Kind("restart a systemd service on the node", NODE, RestartService),
    "upgrade-k3s": Kind("upgrade k3s on the node, as its installer does", NODE),
    "delete-pod": Kind("delete a pod, which its controller then replaces", POD, DeletePod),
    "cordon": Kind("mark the node unschedulable", NODE),
    "drain": Kind("cordon the node and evict its pods", NODE),
}
