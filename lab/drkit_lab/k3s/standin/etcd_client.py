"""An etcdctl-based client for etcd and kine, and the controller for etcd's membership.

The controller follows k3s's pkg/etcd/member_controller.go.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import KW_ONLY, dataclass
from typing import Any

from . import bootstrap, log, paths
from .api_clients import NodeApiClient, NodeApiError
from .components import EMBEDDED_ETCD_FILES, ETCD_CLIENT_PORT, EtcdClientFiles
from .log import FatalError
from .processes import run

_TIMEOUT_SECONDS = 20.0

ETCD_LABEL = "node-role.kubernetes.io/etcd"
MEMBER_ANNOTATION = "etcd.k3s.cattle.io/node-name"
"""Records on a Node the name of its etcd member."""
FINALIZER = "wrangler.cattle.io/managed-etcd-controller"
"""Keeps a deleted Node until its etcd member has been removed."""


@dataclass(frozen=True)
class EtcdPeer:
    """A member of an etcd cluster; ``name`` is empty until it has started for the first time."""

    id: str
    """Hexadecimal, as etcdctl expects it."""
    name: str
    peer: str
    """The URL at which the other members reach this one."""
    _: KW_ONLY
    learner: bool
    """Whether the member receives data but does not vote yet."""

    @property
    def node(self) -> str:
        """The node's name, which is the member's name without its random suffix."""
        node, _, _suffix = self.name.rpartition("-")
        return node


@dataclass(frozen=True)
class EtcdctlClient:
    """A client for endpoints that are separated by commas. HTTPS uses the CA, certificate and key in ``files``."""

    endpoint: str
    files: EtcdClientFiles = EMBEDDED_ETCD_FILES

    def _etcdctl(
        self, *arguments: str, stdin: str | None = None, seconds: float = _TIMEOUT_SECONDS, command_timeout: str = "10s"
    ) -> str:
        argv = [paths.program("etcdctl"), f"--endpoints={self.endpoint}"]
        if self.endpoint.startswith("https:"):
            argv += [f"--cacert={self.files.authority}", f"--cert={self.files.certificate}", f"--key={self.files.key}"]
        argv += [f"--command-timeout={command_timeout}", *arguments]

        return run(argv, stdin, seconds)

    def is_healthy(self) -> bool:
        """Return whether a quorum read succeeds."""
        try:
            # This is polled, so use a short timeout.
            self._bundles(command_timeout="2s")
        except FatalError:
            return False
        return True

    def _bundles(self, command_timeout: str = "10s") -> dict[str, str]:
        """Return the encrypted bootstrap data of all tokens, by datastore key."""
        output = self._etcdctl("get", bootstrap.PREFIX, "--prefix", "--write-out=json", command_timeout=command_timeout)

        entries = json.loads(output).get("kvs", [])
        return {_decode_base64(entry["key"]): _decode_base64(entry.get("value", "")) for entry in entries}

    def load_bundle(self, password: str) -> bootstrap.Bundle | None:
        """Return the decrypted bootstrap data, or None if the datastore has none.

        Raises:
            FatalError: the token is wrong, or the datastore is unreachable.
        """
        bundles = self._bundles()
        key = bootstrap.select_key(list(bundles), password)
        if key is None:
            return None

        return bootstrap.load(bootstrap.decrypt(password, bundles[key]))

    def save_bundle(self, password: str, bundle: bootstrap.Bundle) -> None:
        """Store the bootstrap data, unless another server already has."""
        key = json.dumps(bootstrap.storage_key(password))
        value = json.dumps(bootstrap.encrypt(password, bootstrap.dump(bundle)))

        # The modification revision of a missing key is 0. kine supports only this form of a create transaction.
        self._etcdctl("txn", stdin=f'mod({key}) = "0"\n\nput {key} {value}\n\n\n')

    def members(self) -> list[EtcdPeer]:
        response: dict[str, Any] = json.loads(self._etcdctl("member", "list", "--write-out=json"))

        return [
            EtcdPeer(
                id=f"{entry['ID']:x}",
                name=entry.get("name", ""),
                peer=entry["peerURLs"][0],
                learner=entry.get("isLearner", False),
            )
            for entry in response["members"]
        ]

    def add_learner(self, name: str, peer: str) -> None:
        """Add a non-voting member."""
        self._etcdctl("member", "add", name, "--learner", f"--peer-urls={peer}", command_timeout="4s")

    def promote(self, member_id: str) -> None:
        """Make a learner a voting member. etcd refuses until the learner has caught up."""
        self._etcdctl("member", "promote", member_id)

    def remove(self, member_id: str) -> None:
        self._etcdctl("member", "remove", member_id)

    def update_peer_url(self, member_id: str, peer: str) -> None:
        self._etcdctl("member", "update", member_id, f"--peer-urls={peer}")

    def save_snapshot(self, path: str) -> None:
        """Write a consistent snapshot of the database to ``path``."""
        self._etcdctl("snapshot", "save", path, seconds=600.0)


def local_etcd() -> EtcdctlClient:
    """Return a client for this server's etcd member."""
    return EtcdctlClient(f"https://127.0.0.1:{ETCD_CLIENT_PORT}")


def initial_cluster(members: Sequence[EtcdPeer], name: str, peer: str) -> str:
    """Return ``--initial-cluster`` for a joining member: all started members and itself."""
    name_by_url = {member.peer: member.name for member in members if member.name}
    name_by_url[peer] = name

    return ",".join(f"{member_name}={url}" for url, member_name in name_by_url.items())


def _decode_base64(encoded: str) -> str:
    return base64.b64decode(encoded).decode()


def promote_learners(store: EtcdctlClient) -> None:
    """Promote every learner that has started."""
    for member in store.members():
        if member.learner and member.name:
            store.promote(member.id)
            log.info(f"Promoted learner {member.name}")


def watch_finalizers(kube: NodeApiClient, store: EtcdctlClient) -> None:
    """Give each Node the finalizer as soon as it has none, until the watch ends (wrangler, generic/remove.go)."""
    for node in kube.watch("/api/v1/nodes"):
        if "deletionTimestamp" not in node["metadata"]:
            with suppress(NodeApiError):  # after a conflict, the watch delivers the newer Node
                reconcile_finalizer(kube, store, node["metadata"])


def reconcile_finalizer(kube: NodeApiClient, store: EtcdctlClient, metadata: dict[str, Any]) -> None:
    """Add the finalizer to a Node; once the Node is deleted, remove its etcd member and then the finalizer.

    Raises:
        FatalError: etcd refuses to remove the member, as it does for the last one. The finalizer stays.
    """
    finalizers = metadata.get("finalizers", [])
    deleted = "deletionTimestamp" in metadata

    if not deleted and FINALIZER not in finalizers:
        finalizers = [*finalizers, FINALIZER]
    elif deleted and FINALIZER in finalizers:
        member_name = metadata.get("annotations", {}).get(MEMBER_ANNOTATION)
        is_etcd_node = ETCD_LABEL in metadata.get("labels", {})  # as onRemove in k3s's pkg/etcd/member_controller.go

        for member in store.members():
            if is_etcd_node and member.name == member_name:
                log.info(f"Removing etcd member {member.name} from cluster")
                store.remove(member.id)

        finalizers = [name for name in finalizers if name != FINALIZER]
    else:
        return

    patch = {"finalizers": finalizers, "resourceVersion": metadata["resourceVersion"]}
    kube.patch(f"/api/v1/nodes/{metadata['name']}", {"metadata": patch})
