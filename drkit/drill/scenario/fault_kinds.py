"""The models of a scenario file and its fault kinds. A scenario is independent of any particular cluster.

``Injection.options`` has all fields of the kind's option model, with times in seconds and sizes in bytes.
``drkit.drill.choose_targets`` adds the keys listed in ``FaultKind.discovered``:

- ``peers``: the addresses and pod ranges of the other nodes: ``["10.0.0.3", "10.42.1.0/24"]``.
- ``servers``: the API endpoints: ``["10.0.0.2:6443"]``.
- ``each_server``: one list of API endpoints per server.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any, Literal

from pydantic import AfterValidator, BeforeValidator, ConfigDict, Field, WithJsonSchema, model_validator

from drkit.common.config.sections import Model
from drkit.common.config.time_formats import DURATION_PATTERN, try_parse_duration

if TYPE_CHECKING:
    from typing import Self


_SIZES = {"": 1, "Ki": 2**10, "Mi": 2**20, "Gi": 2**30, "Ti": 2**40}
_SIZE = re.compile(rf"([0-9]{{1,15}}) ?({'|'.join(_SIZES)})")
MAX_SECONDS = 86400.0
MAX_BYTES = 2**50


_TIME_SCHEMA = {
    "anyOf": [
        {"type": "number", "minimum": 0, "maximum": MAX_SECONDS},
        {"type": "string", "pattern": f"^(?:{DURATION_PATTERN})$"},
    ]
}
_SIZE_SCHEMA = {
    "anyOf": [
        {"type": "integer", "minimum": 0, "maximum": MAX_BYTES},
        {"type": "string", "pattern": f"^{_SIZE.pattern}$"},
    ]
}

NODE, POD = "node", "pod"
PEERS, SERVERS, EACH_SERVER = "peers", "servers", "each_server"


def parse_seconds(value: Any) -> float:
    """Convert a number or a string such as ``15s`` to seconds.

    Raises:
        ValueError: the value is malformed or not between 0 and one day.
    """
    parsed = try_parse_duration(value)
    if parsed is None or not 0 <= parsed <= MAX_SECONDS:
        raise ValueError("expected a time up to a day, in seconds or such as 15s, 200ms, 2m")
    return parsed


def parse_bytes(value: Any) -> int:
    """Convert a number or a string such as ``64Mi`` to bytes.

    Raises:
        ValueError: the value is malformed or out of range.
    """
    parsed: int | None = None
    if isinstance(value, int) and not isinstance(value, bool):
        parsed = value
    elif isinstance(value, str) and (match := _SIZE.fullmatch(value)):
        parsed = int(match[1]) * _SIZES[match[2]]
    if parsed is None or not 0 <= parsed <= MAX_BYTES:
        raise ValueError("expected a number of bytes, or such as 64Mi, 1Gi")
    return parsed


def _require_positive(value: float) -> float:
    if value <= 0:
        raise ValueError("expected more than 0 seconds")
    return value


Seconds = Annotated[float, BeforeValidator(parse_seconds), WithJsonSchema(_TIME_SCHEMA)]
PositiveSeconds = Annotated[Seconds, AfterValidator(_require_positive)]
Bytes = Annotated[int, BeforeValidator(parse_bytes), WithJsonSchema(_SIZE_SCHEMA)]


class FaultOptions(Model):
    """Base class of fault options. Field docstrings become descriptions in the JSON schema."""

    model_config = ConfigDict(use_attribute_docstrings=True)


class NoOptions(FaultOptions):
    """This fault has no options."""


class SlowNetworkOptions(FaultOptions):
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
    def _check_effect(self) -> Self:
        if not (self.delay or self.loss_percent):
            raise ValueError("expected a delay, a loss_percent, or both")
        if self.jitter > self.delay:
            raise ValueError("expected a jitter that is no longer than the delay")
        return self


class FillDiskOptions(FaultOptions):
    """The file system to fill and the space to leave free."""

    path: str = Field(default="/var/lib/rancher", pattern=r"^(/[A-Za-z0-9._-]+)+$")
    """A directory on the file system to fill."""
    leave_bytes: Bytes = 0


class PressMemoryOptions(FaultOptions):
    """The memory to leave for other processes."""

    leave_bytes: Bytes = 128 * 2**20


class KillProcessOptions(FaultOptions):
    """The process and the signal. Embedded ``etcd`` is k3s itself; ``postgres`` is the node's postmaster."""

    process: Literal["etcd", "k3s", "containerd", "postgres"]
    signal: Literal["KILL", "TERM", "STOP"] = "KILL"
    """``STOP`` freezes the process until the revert."""


class RestartServiceOptions(FaultOptions):
    """The systemd unit to restart. On an agent, ``k3s`` stands for ``k3s-agent``."""

    unit: str = Field(default="k3s", pattern=r"^[A-Za-z0-9][A-Za-z0-9:_.@-]*$", max_length=200)


class DeletePodOptions(FaultOptions):
    """How the pod is terminated."""

    grace: int | None = Field(default=None, ge=0, le=3600)
    """The grace period in seconds. Defaults to the pod's own."""


@dataclass(frozen=True)
class FaultKind:
    """The definition of a fault kind.

    Attributes:
        target_type: ``node`` or ``pod``.
        discovered: the options that are filled in from the cluster.
    """

    description: str
    target_type: str
    options: type[FaultOptions] = NoOptions
    discovered: tuple[str, ...] = ()


FAULT_KINDS: dict[str, FaultKind] = {
    "power-off": FaultKind("power the server off, then on again", NODE),
    "reset": FaultKind("hard-reset the server", NODE),
    "detach": FaultKind("remove the node from the load balancer's targets", NODE),
    "isolate": FaultKind("block traffic between the node and its peers", NODE, discovered=(PEERS,)),
    "isolate-from-api": FaultKind("block traffic between the node and all API servers", NODE, discovered=(SERVERS,)),
    "block-client": FaultKind(
        "block traffic between the node and its current API server", NODE, discovered=(EACH_SERVER,)
    ),
    "slow-network": FaultKind("delay or drop the node's outgoing packets", NODE, SlowNetworkOptions, (PEERS,)),
    "fill-disk": FaultKind("fill a file system on the node", NODE, FillDiskOptions),
    "press-memory": FaultKind("allocate most of the node's memory", NODE, PressMemoryOptions),
    "kill-process": FaultKind("send a signal to a process on the node", NODE, KillProcessOptions),
    "restart-service": FaultKind("restart a systemd service on the node", NODE, RestartServiceOptions),
    "upgrade-k3s": FaultKind("upgrade k3s on the node, as its installer does", NODE),
    "delete-pod": FaultKind("delete a pod, which its controller then replaces", POD, DeletePodOptions),
    "cordon": FaultKind("mark the node unschedulable", NODE),
    "drain": FaultKind("cordon the node and evict its pods", NODE),
}
