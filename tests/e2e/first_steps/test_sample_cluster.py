"""A backup of the lab's sample cluster into the Storage Box, verified by restoring it."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from drkit_lab.generated_files import write_separate_config
from tests.support.lab.lab_commands import COLD_START_SECONDS
from tests.support.site import Site

# In CI, `drkit init` does the same in test_whole_life.py and test_chart_life.py.
pytestmark = [pytest.mark.docker, pytest.mark.hours, pytest.mark.timeout(COLD_START_SECONDS)]


def test_every_source_is_backed_up_and_passes_deep_verification(workload: dict[str, Any], site: Site) -> None:
    # With repositories and a signing key of its own, the test does not change what other tests find in the lab.
    config = write_separate_config(Path(workload["config"]), "sample")

    backup = site.run("backup", "--config", str(config), "--json").json()
    stored = {source["name"] for source in backup["point"]["sources"] if source["status"] == "ok"}
    node_files = {f"server-files/{node['name']}" for node in workload["nodes"]}
    assert stored >= {"datastore", "manifests", "topology", "database/postgres/main-db/docfast", *node_files}
    assert len({source["archive"] for source in backup["point"]["sources"]}) < len(stored) / 2, "small sources share"

    verification = site.run("verify", "--deep", "--config", str(config), "--json").json()
    assert verification["verified"] is True
    assert {item["subject"] for item in verification["checked"]} >= stored
