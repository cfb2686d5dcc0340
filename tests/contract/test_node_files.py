"""Backing up and extracting the files of a local node."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from drkit.cluster.local import LocalNode
from drkit.errors import SourceFailed, VerificationFailed
from drkit.observe.progress import PlainReporter
from drkit.points.descriptor import SourceEntry
from drkit.restore.files import write_out
from drkit.sources.server_files import ServerFilesSource
from tests.contract.memory_vault import MemoryVault, stored

if TYPE_CHECKING:
    from pathlib import Path


@pytest.fixture
def vault() -> MemoryVault:
    instance = MemoryVault("cluster")
    instance.create()
    return instance


def test_files_come_back_as_a_tree(vault: MemoryVault, tmp_path: Path) -> None:
    source_dir = tmp_path / "own"
    (source_dir / "sub").mkdir(parents=True)
    (source_dir / "sub/file").write_text("content")
    (source_dir / "link").symlink_to(source_dir / "sub/file")
    (source_dir / "sub").chmod(0o500)
    entry = stored(vault, ServerFilesSource(LocalNode("k3s-w1"), (str(source_dir),)))
    (out,) = write_out(tmp_path / "out", [entry], {"cluster": vault}, PlainReporter())
    assert out.is_dir()
    inside = out / str(source_dir).lstrip("/")
    assert (inside / "sub/file").read_text() == "content"
    assert (inside / "link").resolve() == (inside / "sub/file").resolve()
    (source_dir / "sub").chmod(0o700)


def test_what_was_not_sealed_is_not_written(vault: MemoryVault, tmp_path: Path) -> None:
    (tmp_path / "own").mkdir()
    entry = stored(vault, ServerFilesSource(LocalNode("k3s-w1"), (str(tmp_path / "own"),)))
    other = SourceEntry(**{**entry.__dict__, "sha256": "0" * 64})
    with pytest.raises(VerificationFailed):
        write_out(tmp_path / "out", [other], {"cluster": vault}, PlainReporter())
    assert not list((tmp_path / "out").iterdir())


def test_a_failed_source_is_not_stored(vault: MemoryVault, tmp_path: Path) -> None:
    with pytest.raises(SourceFailed, match="nowhere not found"):
        stored(vault, ServerFilesSource(LocalNode("k3s-w1"), (str(tmp_path / "nowhere"),)))
    assert vault.archives() == ()
