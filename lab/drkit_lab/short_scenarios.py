"""Shorter versions of the drill scenarios that ship with drkit, for tests and benchmarks in a lab."""

from __future__ import annotations

import json
from pathlib import Path

from ruamel.yaml import YAML

from drkit.common.bundled_files import bundled_path

_SECONDS_BETWEEN_TARGETS = 10
_SECONDS_BETWEEN_REBOOTS = 60
"""A drill is refused if it gives a machine less time to start."""


def shorten_scenario(config: Path, name: str, fault_seconds: int, *, steady_seconds: int = 5, title: str = "") -> None:
    """Override a shipped scenario with one that has the same faults and probes, but spends less time observing.

    Args:
        config: the lab's ``drkit.yaml``. The scenario is written to ``chaos/`` beside it.
        name: the name of the shipped scenario.
        fault_seconds: how long each fault lasts.
        steady_seconds: how long the probes run before the first fault.
        title: replaces the title, and the claim that the longer scenario tests.
    """
    scenario = YAML(typ="safe").load(bundled_path("chaos") / f"{name}.yaml")
    if title:
        scenario |= {"title": title, "description": ""}

    scenario["steady"] = {"for": steady_seconds}
    for fault in scenario["faults"]:
        fault["duration"] = fault_seconds
        if fault["on"].get("which") == "each":
            fault["after"] = _SECONDS_BETWEEN_REBOOTS if fault["fault"] == "reboot" else _SECONDS_BETWEEN_TARGETS

    directory = config.with_name("chaos")
    directory.mkdir(exist_ok=True)
    (directory / f"{name}.yaml").write_text(json.dumps(scenario), encoding="utf-8")
