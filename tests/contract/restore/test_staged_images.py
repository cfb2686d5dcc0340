"""A restore that goes on without the saved images leaves no file with them on a machine."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest

from drkit.cluster.k3s import parse_settings
from drkit.cluster.kube.client import connect
from drkit.common.errors import RestoreFailed
from drkit.config.image_section import ImagesConfig
from drkit.restore.rebuild.node_setups import NodeSetups
from drkit.sources.images.source import ImageSource
from drkit.target.machines import NewNode
from tests.support.k3s.directory_node import DirectoryNode
from tests.support.kube.api_server import memory_api
from tests.support.restore.planning import make_backup, reference_sources, resolve_restore
from tests.support.restore.step_runner import MACHINE, StepRunner
from tests.support.vault.memory_vault import MemoryVault, store_source

AGENT = "/var/lib/rancher/k3s/agent"


def restore_to(node: DirectoryNode) -> StepRunner:
    vault = MemoryVault("cluster")
    with memory_api() as api:
        images = store_source(vault, ImageSource(connect(api.access), (), ImagesConfig()))
    images = images.replace(details={"saved": {"a.example/b:1": ["amd64"]}})
    runner = StepRunner(resolve_restore(make_backup([*reference_sources(), images])), [images], {"cluster": vault})
    runner.add_machine(MACHINE, NewNode("new", "server", ("10.0.0.5",)), node)
    runner.share(NodeSetups, for_node=lambda _: SimpleNamespace(settings=parse_settings({})))
    return runner


def list_files(node: DirectoryNode) -> list[str]:
    return [path.name for path in node.path(AGENT).rglob("*") if path.is_file()]


def test_file_that_k3s_would_import_at_each_start_is_removed(tmp_path: Path) -> None:
    runner = restore_to(node := DirectoryNode(tmp_path / "new", {}))
    runner.run("stage-images")
    assert list_files(node) == ["drkit-restore.tar"]
    for step in runner.with_options(give_up=("images",)).context.plan.steps:
        if "images" in step.action:
            runner.run(step)
    assert list_files(node) == []


def test_file_that_does_not_fit_leaves_the_disk_to_k3s(tmp_path: Path) -> None:
    full_disk = '#!/bin/sh\ncase $(readlink /proc/$$/fd/1) in *.drkit) head -c 9; exit 1 ;; esac\nexec /bin/cat "$@"\n'
    node = DirectoryNode(tmp_path / "new", {"/srv/bin/cat": full_disk})
    with pytest.raises(RestoreFailed):
        restore_to(node).run("stage-images")
    assert list_files(node) == []
