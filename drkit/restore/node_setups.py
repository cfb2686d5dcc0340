"""What each machine of a rebuild gets: the files of the node whose place it takes, rewritten."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING

from drkit.cluster import k3s, referenced_files
from drkit.restore import rebuild_plan
from drkit.restore.etcd import kept, machine
from drkit.restore.etcd.rewrite import rewrite
from drkit.restore.etcd.values import Old, Rebuild, old_node, read_files
from drkit.restore.sealed import TOPOLOGY, topology
from drkit.restore.stream import open_checked
from drkit.restore.wanted import MANIFESTS, SERVER

if TYPE_CHECKING:
    from collections.abc import Mapping
    from typing import Any

    from drkit.points.descriptor import SourceEntry
    from drkit.restore.engine.action import Call
    from drkit.restore.engine.plan import Plan, Step
    from drkit.restore.etcd.rewrite import Rewritten
    from drkit.restore.etcd.values import File, Machine
    from drkit.restore.machines import Machines
    from drkit.vault.port import Vault

DATASTORE = "datastore"
_AT_ONCE = 4


class NodeSetups:
    """Reads the old nodes' files and derives each new node's configuration from them. Thread-safe.

    The files contain secrets and are kept in memory only.
    """

    def __init__(
        self, plan: Plan, vaults: Mapping[str, Vault], sources: Mapping[str, SourceEntry], machines: Machines
    ) -> None:
        self._steps = set_up_by(plan)
        self._vaults, self._sources, self._machines = vaults, sources, machines
        self._fresh = plan.mode == MANIFESTS
        self._lock = threading.RLock()
        self.topology: Mapping[str, Any] = {}
        """The backed-up topology, available after the first call of ``old_nodes``."""
        self._olds: dict[str, Old] = {}
        self._made: dict[str, Rewritten] = {}

    def olds(self) -> dict[str, Old]:
        """Return the old node that each machine replaces, by machine name.

        Raises:
            VerificationFailed: an archive does not match its checksum.
        """
        with self._lock:
            if not self._olds:
                with ThreadPoolExecutor(_AT_ONCE, "files") as pool:
                    future = pool.submit(topology, self._vaults, self._sources.get(TOPOLOGY))
                    sources = {str(step.details["source"]) for step in self._steps.values() if "source" in step.details}
                    archives = dict(zip(sources, pool.map(self._files, sources), strict=True))
                self.topology = future.result()
                self._olds = {name: taken_over(step, self.topology, archives) for name, step in self._steps.items()}
            return self._olds

    def token(self) -> str:
        """Return the token that decrypts the datastore's bootstrap data, or raise ``WrongKey``."""
        old_nodes = self.olds()
        servers = [old_nodes[name] for name, step in self._steps.items() if step.details["role"] == SERVER]
        return kept.cluster_token(servers, self._sources[DATASTORE].details["bootstrap"])

    def settings(self) -> k3s.Settings:
        """Return the k3s settings of the node that the first server replaces."""
        return k3s.settings({path: file.content for path, file in self.olds()[self._machines.first].files.items()})

    def missing_files(self) -> list[str]:
        """Return a warning for each file that a node's settings refer to but that was not backed up."""
        warnings = []
        for name, old in self.olds().items():
            contents = {path: file.content for path, file in old.files.items()}
            missing = referenced_files.find(contents, machine.UNITS[self._steps[name].details["role"]]).missing
            warnings += [referenced_files.missing_message(old.name, reference.path) for reference in missing]
        return warnings

    def of(self, name: str, call: Call) -> Rewritten:
        """Return a machine's configuration. The ``server`` and ``mark`` steps of all machines must be done.

        Raises:
            SourceFailed: the old node's files cannot be parsed.
        """
        with self._lock:
            if name not in self._made:
                rebuild = self._rebuild(call)
                self._made[name] = rewrite(self.olds()[name], self._machines.machine(name, call), rebuild)
            return self._made[name]

    def network_is_applied(self, call: Call) -> bool:
        """Return whether the pod network is only installed with the manifests, after all nodes have joined."""
        return self._fresh and not self.of(self._machines.first, call).flannel

    def _rebuild(self, call: Call) -> Rebuild:
        new_nodes = {name: self._machines.machine(name, call) for name in self._steps}
        pairs = paired(self._steps, self.olds(), new_nodes)
        if self._fresh:
            token = machine.fresh_token(self._machines.node(self._machines.first, call))
            return Rebuild(pairs, self._keeps_etcd(), token, fresh=True)
        kind = self._sources[DATASTORE].details["datastore"]
        return Rebuild(pairs, kind == "embedded-etcd", self.token())

    def _keeps_etcd(self) -> bool:
        servers = sum(step.details["role"] == SERVER for step in self._steps.values())
        original = self.settings()
        return servers > 1 or original.cluster_init or bool(original.server)

    def _files(self, name: str) -> dict[str, File]:
        source = self._sources[name]
        with open_checked(self._vaults[source.vault], source) as reader:
            return read_files(reader)


def set_up_by(plan: Plan) -> dict[str, Step]:
    """Return the plan's ``files`` steps by machine name."""
    return {step.details["name"]: step for step in plan.steps if step.action == rebuild_plan.FILES}


def taken_over(step: Step, topology: Mapping[str, Any], archives: Mapping[str, Mapping[str, File]]) -> Old:
    """Return the old node that a machine replaces or, for an additional machine, its template.

    Args:
        step: the machine's ``files`` step.
        archives: the backed-up files, by source name.
    """
    source, node = str(step.details.get("source", "")), str(step.details["node"])
    files = archives.get(source, {})
    if node:
        return old_node(topology, node, files)
    template = old_node(topology, source.partition("/")[2], files)
    return Old(step.details["name"], internal=template.internal, external=template.external, files=files)


def paired(
    steps: Mapping[str, Step], olds: Mapping[str, Old], made: Mapping[str, Machine]
) -> tuple[tuple[Old, Machine], ...]:
    """Pair each old node with its replacement."""
    # Additional machines come first, so that their template's addresses end up mapped to its real replacement.
    order = sorted(steps, key=lambda name: bool(steps[name].details["node"]))
    return tuple((olds[name], made[name]) for name in order)
