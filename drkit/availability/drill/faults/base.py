"""The ``Fault`` protocol, and base classes for faults injected over SSH or through the provider.

A fault must never outlive its drill. So its revert is *armed* first: scheduled in a place that works without drkit.
For a fault on a node, that is a systemd timer on the same node. A machine that is powered off cannot help itself, so
the provider's faults use a *watchdog*, which runs elsewhere. Normally drkit reverts first, and cancels the timer.
"""

from __future__ import annotations

import logging
import re
from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import KW_ONLY, dataclass, field
from pathlib import Path
from typing import ClassVar, Protocol

from drkit.availability.drill.faults import revert_timer
from drkit.availability.drill.faults.revert_timer import RevertTimer
from drkit.availability.drill.faults.revert_watchdog import RevertNote, RevertWatchdog, finish_revert, note_file
from drkit.availability.drill.resolved_scenario import Injection
from drkit.cluster.kube.api import KubeApi
from drkit.cluster.nodes.base import Node
from drkit.common.errors import FaultFailed, PreflightFailed
from drkit.target.providers.power_control import PowerControl, ProviderRevert, apply_revert

_log = logging.getLogger(__name__)

_RUN_ID = re.compile(r"[A-Za-z0-9][A-Za-z0-9-]{0,150}")
"""Characters that are safe in the names of systemd units, files and nftables tables."""

_REVERT_AFTER_REBOOT_TEMPLATE = """
marker=$1 message=$2
[ -e "$marker" ] || exit 0
revert() {{
{body}
}}
revert && echo "$message"
"""


@dataclass(frozen=True)
class FaultAssessment:
    """The feasibility and blast radius of a fault, determined before any change.

    Attributes:
        obstacle: why the fault cannot be injected; empty if it can.
        disrupts_ssh: whether SSH to the affected nodes may fail. Probes must not tunnel through them.
        needs_watchdog: whether the revert calls the provider and must therefore be armed on the watchdog.
    """

    obstacle: str = ""
    affected_nodes: tuple[str, ...] = ()
    _: KW_ONLY
    disrupts_ssh: bool = False
    powers_off: bool = False
    needs_watchdog: bool = False


class Fault(Protocol):
    """One fault on one target: prepared, armed, injected, confirmed and reverted, in that order.

    Every method can be interrupted and called again, and raises ``DrkitError`` if the node, API or provider fails.
    """

    def prepare(self) -> FaultAssessment:
        """Check whether the fault can be injected, without changing anything."""
        ...

    def arm(self, seconds: float) -> str:
        """Schedule a revert that runs after ``seconds`` even if drkit dies, and describe where it will run.

        Raises:
            PreflightFailed: the revert has nowhere to run, and the user did not override that.
        """
        ...

    def inject(self) -> str:
        """Inject the fault and return a description of what was done.

        Raises:
            FaultFailed: the revert is not armed. Nothing was changed.
        """
        ...

    def confirm(self) -> str:
        """Return the observed effect of the fault, or an empty string if there is none yet."""
        ...

    def revert(self) -> str | None:
        """Revert the fault, cancel its timer, and describe what was done. Return None if nothing was left to revert."""
        ...


@dataclass(frozen=True)
class FaultContext:
    """Access to the nodes, the API and the provider, shared by the faults of one drill.

    Attributes:
        run: the drill's id, used in the name of every unit, file and table that a fault creates.
        k3s_servers: the control plane nodes. Faults that use the API arm their revert there.
        power: the provider's control of the machines' power and the load balancer.
        watchdog: runs the revert for machines that are powered off.
        allow_unwatched: whether provider faults may be injected without a watchdog.
        k3s_binary: the binary that ``upgrade-k3s`` installs.
        pod: the pod that drkit runs in, if any.
    """

    run: str
    cluster: str
    nodes: Mapping[str, Node]
    k3s_servers: tuple[str, ...] = ()
    kube: KubeApi | None = field(default=None, repr=False)
    power: PowerControl | None = field(default=None, repr=False)
    watchdog: RevertWatchdog | None = field(default=None, repr=False)
    _: KW_ONLY
    allow_unwatched: bool = False
    k3s_binary: Path | None = None
    pod: str = ""

    def __post_init__(self) -> None:
        if _RUN_ID.fullmatch(self.run) is None:
            raise ValueError(f"invalid run id: {self.run!r}")

    def name(self, number: int) -> str:
        """Return the unique name of the injection with this index."""
        return f"{self.run}-{number}"

    def node(self, name: str) -> Node:
        """Return the connection to a node, or raise ``PreflightFailed`` if none is configured."""
        connection = self.nodes.get(name)
        if connection is None:
            raise PreflightFailed(f"no SSH access configured for node {name}", "see cluster.ssh in drkit.yaml")
        return connection

    def api(self) -> KubeApi:
        """Return the Kubernetes API, or raise ``PreflightFailed`` if none is configured."""
        if self.kube is None:
            raise PreflightFailed("no access to the cluster's API configured", "see cluster.kubeconfig in drkit.yaml")
        return self.kube

    def provider(self) -> PowerControl:
        """Return the provider, or raise ``PreflightFailed`` if none is configured."""
        if self.power is None:
            raise PreflightFailed(
                "no provider configured to control the machines' power and the load balancer",
                "set drills: {provider: hetzner, token: …} in drkit.yaml, with a read-write token",
            )
        return self.power


class NodeFault(ABC):
    """Base class for faults injected over SSH. The revert timer runs on the target node.

    Attributes:
        required_programs: what the fault's scripts need on the node.
        reverted_message: describes the state after a successful revert.
        marker_path: where a fault that survives a reboot records what it has left on the disk.

    Raises:
        PreflightFailed: no SSH access is configured for the node.
    """

    required_programs: ClassVar[tuple[str, ...]] = ()
    disrupts_ssh: ClassVar[bool] = False
    reverted_message: ClassVar[str]
    survives_reboot: ClassVar[bool] = False
    """Whether the fault persists after a reboot has removed its timer. Its injection then writes ``marker_path``."""

    def __init__(self, injection: Injection, context: FaultContext, number: int) -> None:
        self.target = injection.target
        self.options = injection.options
        self.context = context

        self.node = context.node(injection.target)
        self.timer = RevertTimer(self.node, context.name(number))
        self.marker_path = f"{revert_timer.PERSISTENT_DIR}/{self.timer.name}"

    def query(self, script: str, *arguments: str) -> str:
        """Run a read-only shell script on the target node and return its output."""
        return revert_timer.script_output(self.node, script, *arguments)

    def prepare(self) -> FaultAssessment:
        obstacle = revert_timer.unmet_requirements(self.node, self.required_programs) or self.find_obstacle()
        return FaultAssessment(obstacle, affected_nodes=(self.target,), disrupts_ssh=self.disrupts_ssh)

    def arm(self, seconds: float) -> str:
        return self.timer.arm(self.revert_script(), self.reverted_message, seconds)

    @abstractmethod
    def find_obstacle(self) -> str:
        """Return why the fault cannot be injected, or an empty string. Must not change the node."""

    @abstractmethod
    def revert_script(self) -> str:
        """Return the shell commands that revert the fault; see ``RevertTimer.arm``."""

    @abstractmethod
    def inject(self) -> str: ...

    @abstractmethod
    def confirm(self) -> str: ...

    def revert(self) -> str | None:
        # This runs the revert script now, and returns None if the node no longer has that script.
        message = self.timer.fire()
        if message is not None or not self.survives_reboot:
            return message

        _log.info("looking for the fault's marker on %s: a reboot may have removed its revert script", self.target)
        script = _REVERT_AFTER_REBOOT_TEMPLATE.format(body=self.revert_script())
        reverted_message = f"{self.reverted_message}, after a reboot"

        output = revert_timer.script_output(self.node, script, self.marker_path, reverted_message)
        return output or None


class ProviderFault(ABC):
    """Base class for faults injected through the provider.

    The revert is armed on the watchdog and also written to a *note*, a file in this machine's state directory. A later
    run can revert from that note, if both drkit and the watchdog have failed.

    Raises:
        PreflightFailed: no provider is configured.
    """

    kind: ClassVar[str]
    powers_off: ClassVar[bool]

    def __init__(self, injection: Injection, context: FaultContext, number: int) -> None:
        self.target = injection.target
        self.context = context
        self.power = context.provider()
        self.name = context.name(number)

    @abstractmethod
    def plan_revert(self) -> ProviderRevert:
        """Return the current state that the revert has to restore."""

    @abstractmethod
    def apply(self, original: ProviderRevert) -> str:
        """Call the provider and describe what it did. ``original`` is the recorded state."""

    @abstractmethod
    def confirm(self) -> str: ...

    def find_obstacle(self) -> str:
        """Return why the provider cannot inject the fault, or an empty string."""
        if not self.power.has_machine(self.target):
            return f"{self.power.name} has no machine {self.target}"
        return ""

    def prepare(self) -> FaultAssessment:
        obstacle = self.find_obstacle()
        if not obstacle and self.context.watchdog is not None:
            obstacle = self.context.watchdog.find_obstacle(self._pending_or_new_note(), self.power)

        return FaultAssessment(
            obstacle,
            affected_nodes=(self.target,),
            disrupts_ssh=self.powers_off,
            powers_off=self.powers_off,
            needs_watchdog=True,
        )

    def arm(self, seconds: float) -> str:
        note = self._pending_or_new_note()
        watchdog = self.context.watchdog

        if watchdog is None:
            if not self.context.allow_unwatched:
                raise PreflightFailed(
                    f"{self.kind} of {self.target}: no watchdog would revert it if drkit were killed",
                    "set drills.watchdog in drkit.yaml, or pass --force no-watchdog",
                )
            note_file(note.name).write(note)
            return "nowhere: only this or the next drkit run can revert it"

        if obstacle := watchdog.find_obstacle(note, self.power):
            raise PreflightFailed(obstacle)

        note_file(note.name).write(note)
        return watchdog.arm(note, self.power, seconds)

    def inject(self) -> str:
        note = note_file(self.name).read()
        if note is None or not self._is_armed(note):
            raise FaultFailed(
                f"{self.kind} of {self.target}: the revert is not armed, nothing was done", "arm the fault first"
            )

        message = self.apply(note.original)
        if not self._is_armed(note):
            # The timer fired during the provider call, so the revert may have preceded the fault.
            apply_revert(self.power, note.original)
            raise FaultFailed(f"{self.kind} of {self.target}: took effect too late and was reverted")

        return message

    def revert(self) -> str | None:
        note = note_file(self.name).read()
        if note is None or note.reverted:
            return None

        changes = apply_revert(self.power, note.original)
        # This cancels the timer and removes the note. The warning is empty unless the timer could not be canceled.
        warning = finish_revert(note, self.context.watchdog)
        if not changes:
            return None

        return changes + warning

    def _pending_or_new_note(self) -> RevertNote:
        """Return the pending note from an earlier ``arm``, or a new one for the current state."""
        pending_note = note_file(self.name).read()
        if pending_note is not None:
            return pending_note

        watchdog = self.context.watchdog
        return RevertNote(
            name=self.name,
            cluster=self.context.cluster,
            fault=self.kind,
            original=self.plan_revert(),
            watchdog="" if watchdog is None else watchdog.choose_machine(self.target),
        )

    def _is_armed(self, note: RevertNote) -> bool:
        """Return whether the revert is still pending. Without a watchdog, the note alone counts as armed."""
        return self.context.watchdog is None or self.context.watchdog.is_armed(note)
