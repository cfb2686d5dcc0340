"""The status uses the daily measurement of the storage, and measures by itself only if that is missing."""

from datetime import UTC, datetime, timedelta
from pathlib import Path

from drkit.config.loader import load_config
from drkit.config.model import Config
from drkit.service.status.space import check_space, read_storage_facts
from drkit.vault.fill_level import DiskSpace, SpaceHistory, find_storages, space_history
from drkit_lab.ports import free_port

NOW = datetime(2026, 3, 10, tzinfo=UTC)
DAY = timedelta(days=1)
GB = 10**9


def filling_storage(directory: Path) -> Config:
    """Return two vaults on a host that does not answer. It was measured a week ago, and now."""
    url = f"ssh://127.0.0.1:{free_port()}/./k3s"
    file = directory / "drkit.yaml"
    file.write_text(
        "vaults:\n"
        f"  cluster: {{url: '{url}/cluster', passphrase: {{env: A}}, ssh: {{space_key: key}}}}\n"
        f"  databases: {{url: '{url}/databases', passphrase: {{env: B}}, ssh: {{space_key: key}}}}\n"
    )
    config = load_config(file)

    history = SpaceHistory().with_measurement(DiskSpace(free=370 * GB, total=900 * GB), NOW - 7 * DAY)
    history = history.with_measurement(DiskSpace(free=300 * GB, total=900 * GB), NOW)
    (storage,) = find_storages(config)
    space_history(storage).write(history)

    return config


def test_recent_measurement_gives_one_warning_without_a_login(tmp_path: Path) -> None:
    (finding,) = check_space(read_storage_facts(filling_storage(tmp_path), (), NOW), NOW)

    assert finding.is_failure
    assert "cluster, databases will be full in about 30 days: 67% full" in finding.message


def test_failed_measurement_keeps_the_warning_and_becomes_a_risk(tmp_path: Path) -> None:
    config = filling_storage(tmp_path)

    for days, is_risk in ((2, False), (8, True)):
        later = NOW + days * DAY
        warning, unknown = check_space(read_storage_facts(config, (), later), later)

        assert warning.is_failure
        assert "is unknown: df failed" in unknown.message
        assert unknown.is_failure is is_risk
