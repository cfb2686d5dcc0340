"""The output of ``df``, and the forecast of when a storage is full."""

from collections.abc import Iterable
from datetime import UTC, datetime, timedelta

import pytest

from drkit.vault.fill_level import DiskSpace, SpaceHistory, df_command, parse_df

START = datetime(2026, 3, 1, 4, 30, tzinfo=UTC)
GB = 10**9
MIB = 1024**2


def warned_days(free_gb: Iterable[int]) -> list[int]:
    history = SpaceHistory()
    warned = []
    for day, free in enumerate(free_gb):
        history = history.with_measurement(DiskSpace(free=free * GB, total=1000 * GB), START + timedelta(days=day))
        if history.is_running_out:
            warned.append(day)

    return warned


def test_warning_comes_30_days_ahead() -> None:
    assert warned_days(500 - 5 * day for day in range(101)) == list(range(69, 101))


def test_uneven_growth_gives_one_warning() -> None:
    warned = warned_days(500 - 5 * day + 4 * (day % 2) for day in range(100))
    assert warned == list(range(warned[0], 100))


def test_weekly_pattern_of_retention_is_no_growth() -> None:
    assert max(warned_days(100 - 5 * (day % 7) for day in range(100))) < 7


def test_single_jump_is_no_growth_but_a_weekly_one_is() -> None:
    assert warned_days([900, 500, 499, 498, 497, 496, 495, 494, 493]) == []
    assert warned_days(900 - 100 * (day // 7) for day in range(63)) == list(range(35, 63))


def test_more_room_ends_the_warning() -> None:
    assert warned_days([50, 45, 40, 35, 900]) == [2, 3]


def test_full_storage_needs_no_trend() -> None:
    assert warned_days([1]) == [0]


@pytest.mark.parametrize(
    ("output", "free"),
    [
        ("Filesystem 1M-blocks Used Avail Capacity  Mounted on\nu1-sub1 1000 900 100 90% /home\n", 100),
        ("Filesystem 1M-blocks Used Available Use% Mounted on\n/dev/mapper/long\n  1000 850 100 90% /a b\n", 100),
        ("Filesystem 1M-blocks Used Avail Capacity  Mounted on\n/dev/ada0 1000 990 -70 108% /\n", 0),
    ],
)
def test_free_space_is_parsed_from_df(output: str, free: int) -> None:
    assert parse_df(output) == DiskSpace(free=free * MIB, total=1000 * MIB)


@pytest.mark.parametrize(
    "output", ["", "borg 1.4.0\n", "Filesystem 512-blocks\nu1 10 9 1 90% /\n", "Filesystem 1M-blocks\nu1 0 0 0 0% /\n"]
)
def test_other_output_is_no_measurement(output: str) -> None:
    assert parse_df(output) is None


def test_directory_of_the_vaults_is_measured_except_on_a_storage_box() -> None:
    assert df_command("ssh://u1@box:23/./k3s/cluster") == ["df", "-m", "."]
    assert df_command("ssh://backup@nas/srv/k3s/cluster") == ["df", "-m", "/srv/k3s"]
