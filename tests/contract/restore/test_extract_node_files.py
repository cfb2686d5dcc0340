"""Backing up and extracting the files of a local node."""

from __future__ import annotations

from pathlib import Path

import pytest

from drkit.cluster.nodes.inventory import LocalNode
from drkit.common.errors import SourceFailed, VerificationFailed
from drkit.common.progress import PlainReporter
from drkit.restore.extract_files import extract_sources
from drkit.sources.k3s.server_files import ServerFilesSource
from drkit.vault.points.descriptor import SourceEntry
from drkit.vault.points.model import SourceArchives
from tests.support.vault.memory_vault import MemoryVault, store_source


@pytest.fixture
def vault() -> MemoryVault:
    instance = MemoryVault("cluster")
    instance.create()
    return instance


def test_files_are_extracted_with_their_original_layout(vault: MemoryVault, tmp_path: Path) -> None:
    source_dir = tmp_path / "own"
    (source_dir / "sub").mkdir(parents=True)
    (source_dir / "sub/file").write_text("content")
    (source_dir / "link").symlink_to(source_dir / "sub/file")
    (source_dir / "sub").chmod(0o500)
    entry = store_source(vault, ServerFilesSource(LocalNode("k3s-w1"), (str(source_dir),)))
    (out,) = extract_sources(tmp_path / "out", SourceArchives([entry]), {"cluster": vault}, PlainReporter())
    assert out.is_dir()
    extracted = out / str(source_dir).lstrip("/")
    assert (extracted / "sub/file").read_text() == "content"
    assert (extracted / "link").resolve() == (extracted / "sub/file").resolve()
    (source_dir / "sub").chmod(0o700)


def test_checksum_mismatch_leaves_no_files(vault: MemoryVault, tmp_path: Path) -> None:
    (tmp_path / "own").mkdir()
    entry = store_source(vault, ServerFilesSource(LocalNode("k3s-w1"), (str(tmp_path / "own"),)))
    other = SourceEntry(**{**entry.__dict__, "sha256": "0" * 64})
    with pytest.raises(VerificationFailed):
        extract_sources(tmp_path / "out", SourceArchives([other]), {"cluster": vault}, PlainReporter())
    assert not list((tmp_path / "out").iterdir())


def test_a_failed_source_is_not_stored(vault: MemoryVault, tmp_path: Path) -> None:
    with pytest.raises(SourceFailed, match="nowhere not found"):
        store_source(vault, ServerFilesSource(LocalNode("k3s-w1"), (str(tmp_path / "nowhere"),)))
    assert vault.archives() == ()
