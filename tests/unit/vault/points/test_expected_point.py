"""``--expect-point`` with vaults that are unreachable, emptied or pruned."""

from __future__ import annotations

from datetime import timedelta

import pytest

from drkit.common.errors import NoSuchPoint
from drkit.config.sections import RetentionPolicy
from drkit.vault.points.descriptor import OK
from drkit.vault.points.missing_archives import RecordedArchives, explain_missing_archives, require_point
from tests.support.builders import NOON
from tests.support.vault.vault_listings import Vaults

BOTH = ("cluster", "databases")


def test_unreachable_vault_passes_only_if_another_has_its_sources() -> None:
    vaults = Vaults()
    copied = vaults.seal_twice(OK, OK).id
    divided = vaults.seal(NOON + timedelta(days=1), BOTH)
    require_point(vaults.catalog("cluster"), copied)
    with pytest.raises(NoSuchPoint, match="in vault databases"):
        require_point(vaults.catalog("cluster"), divided)


def test_descriptor_without_its_archive_is_not_enough() -> None:
    vaults = Vaults()
    point = vaults.seal(NOON)
    vaults.remove("databases", point, "databases-source")
    with pytest.raises(NoSuchPoint, match="in vault databases"):
        require_point(vaults.catalog(), point)


def test_pruned_vault_passes_only_if_it_has_a_later_point() -> None:
    vaults = Vaults()
    expected = vaults.seal(NOON, BOTH)
    later = vaults.seal(NOON + timedelta(days=1), BOTH)
    rules = {"databases": RetentionPolicy()}
    records = {"databases": RecordedArchives(removed=[expected])}
    vaults.remove("databases", expected)
    require_point(explain_missing_archives(vaults.catalog(), rules, records), expected)
    vaults.remove("databases", later)
    with pytest.raises(NoSuchPoint, match="in vault databases"):
        require_point(explain_missing_archives(vaults.catalog(), rules, records), expected)
