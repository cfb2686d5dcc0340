"""Reading the k3s token for an escrow bundle from recovery points."""

from __future__ import annotations

import io
from datetime import datetime, timedelta
from pathlib import Path

from drkit.common.tar import TarEntry, TarWriter
from drkit.config import loader
from drkit.config.model import Config
from drkit.escrow.collect_keys import token_from_backup
from drkit.vault.points.descriptor import encode_descriptor, encode_summary
from tests.support import builders
from tests.support.builders import NOON, source
from tests.support.streams import stream
from tests.support.vault.memory_vault import MemoryVault

SIGNER = builders.signer()


def make_config() -> Config:
    """Return a configuration that trusts the test's signing key."""
    vault = "{url: v, passphrase: {file: p}}"
    text = f"cluster: {{name: docfast}}\nvaults: {{cluster: {vault}}}\ntrusted_keys: ['{SIGNER.public}']\n"
    return loader.parse_config(Path("drkit.yaml"), text, lambda path: Path("/nowhere") / path)


def seal(vault: MemoryVault, created: datetime, node: str, files: dict[str, str]) -> None:
    """Seal a recovery point with one node's files."""
    packed = io.BytesIO()
    writer = TarWriter(packed.write)
    for name, content in files.items():
        writer.add(TarEntry(name), content.encode())
    writer.close()

    point = builders.point_id(created)
    with stream(packed.getvalue()) as archive_stream:
        stored = vault.store(f"docfast.{point}.server-files-{node}", archive_stream, file_name="server-files.tar")
    entry = source(
        f"server-files/{node}",
        vault="cluster",
        archive=stored.archive.name,
        archive_id=stored.archive.archive_id,
        size=stored.size,
        sha256=stored.sha256,
    )

    sealed = builders.descriptor(created, [entry])
    text = encode_descriptor(sealed, SIGNER)
    with stream(text) as archive_stream:
        comment = encode_summary(sealed, text, SIGNER)
        vault.store(f"docfast.{point}.point", archive_stream, file_name="descriptor.json", comment=comment)


def test_token_comes_from_the_newest_point_that_has_one() -> None:
    """Agents have no token, and the token in an older point may have been rotated."""
    vault = MemoryVault("cluster")
    vault.create()
    assert not token_from_backup(make_config(), {"cluster": vault})
    server = "var/lib/rancher/k3s/server/token"
    seal(vault, NOON, "a", {server: "K10old::server:old\n"})
    seal(vault, NOON + timedelta(hours=1), "a", {server: "K10new::server:new\n"})
    seal(vault, NOON + timedelta(hours=2), "agent", {"etc/rancher/node/password": "x"})
    assert token_from_backup(make_config(), {"cluster": vault}) == "K10new::server:new"


def test_token_falls_back_to_the_k3s_configuration() -> None:
    vault = MemoryVault("cluster")
    vault.create()
    seal(vault, NOON, "a", {"etc/rancher/k3s/config.yaml": "token: configured\n"})
    assert token_from_backup(make_config(), {"cluster": vault}) == "configured"
