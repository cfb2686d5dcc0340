"""An etcdctl-based client for etcd and kine, and the controller for etcd's membership.

The controller follows k3s's pkg/etcd/member_controller.go.
"""

from __future__ import annotations

import base64
import json
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from . import bootstrap, paths
from .components import ETCD_CLIENT_PORT
from .problem import Fatal
from .processes import run

if TYPE_CHECKING:
    from collections.abc import Sequence

_SECONDS = 20.0


@dataclass(frozen=True)
class Member:
    """A member of an etcd cluster; ``name`` is empty until it has started for the first time."""

    number: str
    name: str
    peer: str
    learner: bool

    @property
    def node(self) -> str:
        """The node's name, which is the member's name without its random suffix."""
        return self.name.rpartition("-")[0]


@dataclass(frozen=True)
class Store:
    """A client for one endpoint. HTTPS endpoints use this server's client certificate."""

    endpoint: str

    def _ctl(self, *arguments: str, stdin: str | None = None, seconds: float = _SECONDS, patience: str = "10s") -> str:
        tls = paths.TLS / "etcd"
        tls_args = (
            [f"--cacert={tls}/server-ca.crt", f"--cert={tls}/client.crt", f"--key={tls}/client.key"]
            if self.endpoint.startswith("https:")
            else []
        )
        argv = [
            paths.program("etcdctl"),
            f"--endpoints={self.endpoint}",
            *tls_args,
            f"--command-timeout={patience}",
            *arguments,
        ]
        return run(argv, stdin, seconds)

    def healthy(self) -> bool:
        """Return whether a quorum read succeeds."""
        try:
            # This is polled, so use a short timeout.
            self._bundles(patience="2s")
        except Fatal:
            return False
        return True

    def _bundles(self, patience: str = "10s") -> list[tuple[str, str, int]]:
        response = json.loads(self._ctl("get", bootstrap.PREFIX, "--prefix", "--write-out=json", patience=patience))
        return [
            (_text(entry["key"]), _text(entry.get("value", "")), entry["mod_revision"])
            for entry in response.get("kvs", [])
        ]

    def load_bundle(self, password: str) -> bootstrap.Bundle | None:
        """Return the decrypted bootstrap data, or None if the datastore has none.

        Raises:
            FatalError: the token is wrong, or the datastore is unreachable.
        """
        bundles = {key: value for key, value, _ in self._bundles()}
        key = bootstrap.choose(list(bundles), password)
        return None if key is None else bootstrap.load(bootstrap.decrypt(password, bundles[key]))

    def save_bundle(self, password: str, bundle: bootstrap.Bundle) -> None:
        """Store the bootstrap data, unless another server already has."""
        key = json.dumps(bootstrap.storage_key(password))
        value = json.dumps(bootstrap.encrypt(password, bootstrap.dump(bundle)))
        # kine supports only this form of a create transaction.
        self._ctl("txn", stdin=f'mod({key}) = "0"\n\nput {key} {value}\n\n\n')

    def members(self) -> list[Member]:
        response: dict[str, Any] = json.loads(self._ctl("member", "list", "--write-out=json"))
        return [
            Member(
                f"{entry['ID']:x}",
                entry.get("name", ""),
                entry["peerURLs"][0],
                entry.get("isLearner", False),
            )
            for entry in response["members"]
        ]

    def add_learner(self, name: str, peer: str) -> None:
        """Add a non-voting member."""
        self._ctl("member", "add", name, "--learner", f"--peer-urls={peer}", patience="4s")

    def promote(self, number: str) -> None:
        """Make a learner a voting member. etcd refuses until the learner has caught up."""
        self._ctl("member", "promote", number)

    def remove(self, number: str) -> None:
        self._ctl("member", "remove", number)

    def move(self, number: str, peer: str) -> None:
        self._ctl("member", "update", number, f"--peer-urls={peer}")

    def save_snapshot(self, path: str) -> None:
        """Write a consistent copy to ``path``."""
        self._ctl("snapshot", "save", path, seconds=600.0)


def local_etcd() -> Store:
    """Return a client for this server's etcd member."""
    return Store(f"https://127.0.0.1:{ETCD_CLIENT_PORT}")


def initial_cluster(members: Sequence[Member], name: str, peer: str) -> str:
    """Return ``--initial-cluster`` for a joining member: all started members and itself."""
    started = {member.peer: member.name for member in members if member.name}
    return ",".join(f"{member_name}={url}" for url, member_name in {**started, peer: name}.items())


def _text(encoded: str) -> str:
    return base64.b64decode(encoded).decode()
