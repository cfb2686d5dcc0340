"""A journal names the classes of its steps, and never their modules."""

from __future__ import annotations

import ast
import json
import subprocess
import sys
from collections import Counter

import pytest

from tests.support import ROOT

pytestmark = pytest.mark.slow

_PRINT_KNOWN_CLASSES = """
import json
from drkit.restore.engine.previous_runs import import_steps
from drkit.steps import results
import_steps()
print(json.dumps(list(results._CLASSES)))
"""


def declared_classes() -> list[str]:
    """Return the names of all steps and results in the source code."""
    bases: list[tuple[str, set[str]]] = []
    for file in (ROOT / "drkit").rglob("*.py"):
        for node in ast.parse(file.read_text()).body:
            if isinstance(node, ast.ClassDef):
                bases.append((node.name, {ast.unparse(base).rpartition(".")[2] for base in node.bases}))

    family = {"JournalValue"}
    while new := {name for name, parents in bases if parents & family} - family:
        family |= new

    return [name for name, parents in bases if parents & family]


def test_new_process_can_read_every_step_and_result() -> None:
    declared = declared_classes()
    known = json.loads(subprocess.check_output([sys.executable, "-c", _PRINT_KNOWN_CLASSES]))

    assert [name for name, count in Counter(declared).items() if count > 1] == []
    assert set(declared) == set(known)
