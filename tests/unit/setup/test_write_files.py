"""The files that ``drkit init`` keeps beside the configuration."""

import json
from pathlib import Path

from drkit.setup.write_files import update_schema


def test_schema_is_updated_but_not_recreated(tmp_path: Path) -> None:
    schema = tmp_path / "drkit.schema.json"
    update_schema(tmp_path / "drkit.yaml")
    assert not schema.exists()

    schema.write_text("{}")
    update_schema(tmp_path / "drkit.yaml")
    assert "vaults" in json.loads(schema.read_text())["properties"]
