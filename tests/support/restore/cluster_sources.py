"""The sources of a small cluster, for tests that plan its restore."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

from drkit.common.errors import DrkitError
from drkit.common.streams import MemoryStream

TOPOLOGY = {
    "format": 1,
    "nodes": [
        {"name": "k3s-mgr", "labels": {"node-role.kubernetes.io/control-plane": "true"}, "addresses": []},
        {"name": "k3s-w1", "labels": {}, "addresses": [{"type": "InternalIP", "address": "10.0.0.3"}]},
    ],
}


@dataclass(frozen=True)
class FakeSource:
    """A source with placeholder content."""

    name: str
    vaults: Sequence[str] = ("cluster",)
    content: bytes = b"made up"
    details: dict[str, Any] = field(default_factory=dict)
    file_name: str = "file"
    fails: bool = False

    @property
    def kind(self) -> str:
        return self.name.partition("/")[0]

    @contextmanager
    def open(self) -> Iterator[MemoryStream]:
        if self.fails:
            raise DrkitError(f"cannot read {self.name}")

        with MemoryStream(self.content, self.details) as stream:
            yield stream


SOURCES = (
    FakeSource("datastore", details={"datastore": "embedded-etcd", "server": "k3s-mgr", "k3s": "v1.34.4+k3s1"}),
    FakeSource("server-files/k3s-mgr", details={"node": "k3s-mgr"}),
    FakeSource("topology", content=json.dumps(TOPOLOGY).encode()),
    FakeSource(
        "database/postgres/main-db/docfast",
        ("databases",),
        details={"instance": {"pod": "main-db-1", "role": "primary"}, "fingerprint": {"tables": {}}},
    ),
    FakeSource("globals/postgres/main-db", ("databases",)),
)
