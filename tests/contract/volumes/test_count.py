"""An upgrade rehearsal counts a volume's files on its node, before and after the upgrade."""

from __future__ import annotations

import shutil

import pytest

from drkit.common.errors import SourceFailed
from drkit.restore.rehearsal.upgrade.data_changes import compare_data, read_fingerprints
from tests.support.volume_site import SOURCE, VolumeSite


def test_upgrade_that_empties_a_volume_fails(site: VolumeSite) -> None:
    uploads = site.root / "uploads"
    uploads.mkdir()
    for number in range(200):
        (uploads / f"two\nlines {number}").write_text("picture")

    source = site.cluster.source(site.node)
    before = read_fingerprints(source)
    assert (before.details["files"], before.details["bytes"]) == (200, 1400)

    (unchanged,) = compare_data({SOURCE: before}, {SOURCE: read_fingerprints(source)}, site.site.config)
    assert unchanged.message == "as many files as before"

    shutil.rmtree(uploads)
    (emptied,) = compare_data({SOURCE: before}, {SOURCE: read_fingerprints(source)}, site.site.config)
    assert emptied.is_failure
    assert emptied.message.startswith("shrank")

    site.root.rmdir()
    with pytest.raises(SourceFailed, match="not a readable directory"):
        read_fingerprints(source)
