"""The list of Borg's names agrees with the code, and a Borg that does not have one of them is refused.

Borg has no types, so to mypy each of its objects is ``Any``. The attributes of such objects are what must be listed.
"""

import ast
import re
from collections.abc import Iterator
from pathlib import Path
from pkgutil import resolve_name
from typing import get_args

import pytest
from mypy import build, nodes, types
from mypy.modulefinder import BuildSource
from mypy.options import Options
from mypy.server.subexpr import get_subexpressions

from drkit.vault.borg_internals.items import Chunk, Item, OptionalField
from drkit.vault.borg_internals.required_names import (
    AGENT,
    AGENT_BACKUP,
    GUARD,
    OPTIONAL,
    Names,
    UnsupportedBorg,
    require_names,
)
from tests.support import ROOT

PACKAGE = sorted((ROOT / "drkit/vault/borg_internals").glob("*.py"))
AGENT_PACKAGE = sorted((ROOT / "drkit/sources/volumes/agent").glob("*.py"))
REQUIRED = (*GUARD, *AGENT, *AGENT_BACKUP)
OF_PYTHON = {"__name__", "__self__"}


def members(*groups: Names) -> set[str]:
    return {name for names in groups for name in (*names.uses, *names.patches)}


def listed(*groups: Names) -> set[str]:
    """Return the members, and the modules and classes that have them."""
    return members(*groups) | {part for names in groups for part in re.split("[.:]", names.owner)}


def is_untyped(inferred: types.Type | None) -> bool:
    proper = types.get_proper_type(inferred)
    if isinstance(proper, types.UnionType):
        return any(map(is_untyped, proper.items))

    has_untyped_base = isinstance(proper, types.Instance) and proper.type.fallback_to_any
    return has_untyped_base or isinstance(proper, types.AnyType)


def names_in_imports_and_strings(file: Path) -> Iterator[str]:
    for node in ast.walk(ast.parse(file.read_text(encoding="utf-8"))):
        match node:
            case ast.ImportFrom(module=str(module)) if module.partition(".")[0] == "borg":
                yield from module.split(".")
                yield from (alias.name for alias in node.names)
            case ast.Call(ast.Name("getattr" | "hasattr" | "setattr" | "delattr"), [_, ast.Constant(str(name)), *_]):
                yield name


@pytest.fixture(scope="module")
def used_names() -> dict[Path, set[str]]:
    """Return the names of Borg in each file that is sent to a node. They must also be valid for Python 3.10."""
    options = Options()
    options.python_version = (3, 10)
    options.ignore_missing_imports = True
    options.incremental = False
    options.export_types = True
    options.preserve_asts = True
    options.mypy_path = [str(ROOT)]

    files = [file for file in (*PACKAGE, *AGENT_PACKAGE) if file.stem not in {"__init__", "required_names"}]
    modules = {file: ".".join(file.relative_to(ROOT).with_suffix("").parts) for file in files}
    result = build.build([BuildSource(str(file), module) for file, module in modules.items()], options)
    assert result.errors == []

    used = {}
    for file, module in modules.items():
        names = set(names_in_imports_and_strings(file))
        for node in get_subexpressions(result.files[module]):
            if isinstance(node, nodes.MemberExpr) and is_untyped(result.types.get(node.expr)):
                names.add(node.name)
        used[file] = names - OF_PYTHON

    used[ROOT / "drkit/vault/borg_internals/items.py"] |= {
        *Item.__annotations__,
        *Chunk.__annotations__,
        *get_args(OptionalField),
    }
    return used


def test_each_used_name_is_in_the_group_that_its_program_checks(used_names: dict[Path, set[str]]) -> None:
    groups = {"guard": GUARD, "creating": AGENT_BACKUP}
    for file in PACKAGE:
        assert used_names.get(file, set()) - listed(*groups.get(file.stem, AGENT), *OPTIONAL) == set(), file.name


def test_each_listed_name_is_used(used_names: dict[Path, set[str]]) -> None:
    assert members(*REQUIRED, *OPTIONAL).difference(*used_names.values()) == set()


def test_agent_reaches_into_no_object_of_borg(used_names: dict[Path, set[str]]) -> None:
    assert {file.name: used_names[file] for file in AGENT_PACKAGE if used_names.get(file)} == {}


def test_installed_borg_is_accepted() -> None:
    require_names(*REQUIRED)


@pytest.mark.parametrize(
    ("owner", "removed"),
    [
        ("borg.archive", "safe_ns"),
        ("borg.cache", "SecurityManager"),
        ("borg.cache.SecurityManager", "assert_no_manifest_replay"),
    ],
    ids=["function", "class", "method"],
)
def test_missing_name_is_reported(owner: str, removed: str, monkeypatch: pytest.MonkeyPatch) -> None:
    require_names(*REQUIRED)  # imports Borg while it is complete
    monkeypatch.delattr(resolve_name(owner), removed)

    with pytest.raises(UnsupportedBorg, match=f"does not have {owner}.{removed}$"):
        require_names(*REQUIRED)


def test_renamed_attribute_of_instances_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without the check, the guard could set a counter that Borg no longer reads."""

    class NonceManager:
        def __init__(self, manifest_nonce: int) -> None:
            self.first_nonce = manifest_nonce

    require_names(*GUARD)
    monkeypatch.setattr("borg.crypto.nonces.NonceManager", NonceManager)

    with pytest.raises(UnsupportedBorg, match=r"NonceManager\.manifest_nonce$"):
        require_names(*GUARD)


def test_missing_module_is_reported() -> None:
    with pytest.raises(UnsupportedBorg, match=r"cannot be imported.*borg\.moved"):
        require_names(Names("borg.moved"))


def test_other_version_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("borg.__version__", "2.0.0")
    with pytest.raises(UnsupportedBorg, match=r"2\.0\.0 is not"):
        require_names(*GUARD)
