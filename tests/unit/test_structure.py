"""Rules for the source tree. The order of the packages is checked by import-linter; see ``pyproject.toml``."""

import re
from collections import defaultdict
from graphlib import TopologicalSorter
from importlib import import_module
from pathlib import Path

import grimp

ROOT = Path(__file__).parents[2]
SOURCES = {str(path.relative_to(ROOT)): path.read_text(encoding="utf-8") for path in (ROOT / "drkit").rglob("*.py")}


def test_public_class_names_are_unique() -> None:
    files = defaultdict(list)
    for path, text in SOURCES.items():
        for name in re.findall(r"^class ([A-Z]\w*)", text, re.MULTILINE):
            files[name].append(path)
    assert files
    assert {name: paths for name, paths in files.items() if len(paths) > 1} == {}


def test_no_file_has_more_than_500_lines() -> None:
    assert [path for path, text in SOURCES.items() if text.count("\n") > 500] == []


def test_imports_have_no_cycle() -> None:
    """Lazy imports and imports for type checking count, too."""
    graph = grimp.build_graph("drkit", cache_dir=None)
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    assert "drkit.cli.main" in TopologicalSorter(imports).static_order()


def test_every_module_can_be_imported() -> None:
    """Commands import lazily, and mypy accepts the import of a name that exists only for type checking."""
    modules = grimp.build_graph("drkit", cache_dir=None).modules
    for module in sorted(modules):
        if not module.endswith(("__main__", "docfast_app")):  # programs that run when imported
            import_module(module)
