"""Write the JSON Schema of a scenario's file, for editors: ``python -m tools.scenario_schema``."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from drkit.availability.drill.scenario_model import Scenario

SCHEMA_FILE = Path(__file__).parent.parent / "chaos/scenario.schema.json"


def json_schema() -> dict[str, Any]:
    """Return the schema as a JSON document."""
    return {"$schema": "https://json-schema.org/draft/2020-12/schema", **Scenario.model_json_schema()}


if __name__ == "__main__":
    SCHEMA_FILE.write_text(json.dumps(json_schema(), indent=2, ensure_ascii=False) + "\n", encoding="utf-8")
