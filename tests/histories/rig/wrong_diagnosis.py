"""Replace what drkit has found out about the nodes with random conditions. It must then still do no harm."""

from __future__ import annotations

import random
import sys
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from drkit.restore.repair import examine


def falsify_diagnosis(seed: str, prepare: Callable[[], None]) -> None:
    """Patch the drkit in this process. A seed gives a node the same condition each time that drkit looks."""
    prepare()
    original = examine.diagnose

    def diagnose(state: Any, *arguments: Any, **options: Any) -> Any:
        nodes = tuple(node.replace(condition=_draw_condition(seed, node)) for node in state.nodes)

        drawn = ", ".join(f"{node.name} {node.condition}" for node in nodes)
        sys.stderr.write(f"the rig has drawn the diagnosis: {drawn}\n")
        return original(replace(state, nodes=nodes), *arguments, **options)

    for name, module in [*sys.modules.items()]:
        if name.startswith("drkit.") and vars(module).get("diagnose") is original:
            vars(module)["diagnose"] = diagnose


def _draw_condition(seed: str, node: Any) -> Any:
    """Return any condition. The most harmful one, lost, is the most frequent."""
    conditions: Any = type(node.condition)
    chance = random.Random(f"{seed} {node.name}")  # noqa: S311 - a story must give the same diagnosis again

    return chance.choice([*conditions, node.condition, conditions["LOST"], conditions["LOST"]])
