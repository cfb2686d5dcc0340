"""What the archive of a volume may be missing is named."""

import os
import subprocess
from pathlib import Path

from drkit.sources.volumes.volume_archive import nested_mounts_command

from drkit.cluster.kube.client import connect
from drkit.cluster.nodes.inventory import LocalNode
from drkit.common.config.volume_section import VolumeSelector
from drkit.sources.volumes.volume_source import volume_sources
from tests.support.kube.api_server import memory_api
from tests.support.volume_site import Cluster


def test_folder_that_moves_during_the_backup_is_named(tmp_path: Path) -> None:
    with memory_api() as api:
        cluster = Cluster(api, tmp_path)
        cluster.bind()
        (cluster.path / "inbox/contracts").mkdir(parents=True)
        with cluster.source(LocalNode("k3s-w1")).open() as stream:
            while os.read(stream.fileno(), 65536):
                pass
            (cluster.path / "inbox/contracts").rename(cluster.path / "contracts")
            stream.finish()
    assert stream.details()["warnings"] == ["volumes/docfast/uploads: written to while it was read: contracts"]


def test_nested_mount_is_named(tmp_path: Path) -> None:
    (tmp_path / "my photos").mkdir()
    mounted = ["unshare", "--map-root-user", "--mount", "sh", "-ec", 'mount -t tmpfs none "my photos"; "$@"', "sh"]
    assert subprocess.check_output([*mounted, *nested_mounts_command(str(tmp_path))], cwd=tmp_path) == b"./my photos\0"


def test_claim_without_a_volume_is_a_source_only_if_it_is_named(tmp_path: Path) -> None:
    with memory_api() as api:
        Cluster(api, tmp_path)
        assert not volume_sources([VolumeSelector(namespace="docfast")], connect(api.access), LocalNode)
        assert volume_sources([VolumeSelector(claim="docfast/uploads")], connect(api.access), LocalNode)
