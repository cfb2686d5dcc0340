"""Every registered kind of source keeps the promises, and so does the toy kind."""

from collections.abc import Callable
from pathlib import Path

import pytest

from drkit_lab.postgres import LabPostgres
from tests.contract.source_kind_suite import SourceKindSuite, preview, require_refusal
from tests.support.every_kind import every_kind

pytestmark = pytest.mark.hours


class TestEveryKind(SourceKindSuite):
    pass


def test_status_plan_and_rebuild_notice_a_missing_repository(
    tmp_path: Path, postgres: LabPostgres, database: Callable[..., str], absent_database: Callable[..., str]
) -> None:
    with every_kind(tmp_path, postgres, database(), absent_database()) as world:
        (volume,) = (entry for entry in world.back_up().descriptor.sources if entry.linked)
        assert volume.linked
        repository = world.site.vaults[volume.vault].linked(volume.linked.repository)
        Path(repository.repository.url).rename(tmp_path / "left behind")

        assert f"the backup of {volume.name} cannot be opened" in require_refusal(world).message
        assert not preview(world, give_up=(volume.name,)).refusals
