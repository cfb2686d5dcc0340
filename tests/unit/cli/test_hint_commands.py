"""Every command and option that drkit's messages name exists.

``tests/e2e/first_steps/test_hints.py`` runs the everyday ones.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support import ROOT
from tests.support.hints import COMMAND, DRKIT, OPTION, find_command, loose_options, options_of, subcommands

VALUE = "VALUE"
"""Stands for the part of an f-string that is known only at run time."""
CHOOSING_BACKUPS = (
    "restore/engine/avoidable_losses.py",
    "restore/engine/open_backups.py",
    "restore/engine/resolve_request.py",
    "sources/selectors.py",
    "vault/points/missing_archives.py",
    "vault/points/selection.py",
)


def read_strings(file: Path) -> Iterator[str]:
    return find_strings(ast.parse(file.read_text(encoding="utf-8")))


def find_strings(node: ast.AST) -> Iterator[str]:
    """Yield all strings but docstrings."""
    match node:
        case ast.Expr(value=ast.Constant()):
            return
        case ast.Constant(value=str(text)):
            yield text
        case ast.JoinedStr(values=parts):
            yield "".join(str(part.value) if isinstance(part, ast.Constant) else VALUE for part in parts)
        case _:
            for child in ast.iter_child_nodes(node):
                yield from find_strings(child)


def find_mistakes(text: str) -> Iterator[str]:
    for suggestion in COMMAND.finditer(text):
        command, rest = find_command(suggestion[0].split()[1:])
        next_word = rest[0] if rest else ""
        options = set(OPTION.findall(suggestion[0]))

        # drkit is also the subject of sentences, which are longer than a command without options.
        starts_clause = re.search(r"(^|: |`|run |with )$", text[: suggestion.start()])
        is_sentence = command is DRKIT and not (starts_clause and (options or len(rest) == 1))
        if is_sentence or (subcommands(command) and VALUE in next_word):
            continue

        if subcommands(command) and re.fullmatch(r"[a-z][a-z-]*", next_word):
            yield f"{suggestion[0]}: no command {next_word}"
        for option in options - options_of(command):
            yield f"{suggestion[0]}: no option {option}"


@pytest.mark.slow
def test_commands_in_messages_exist() -> None:
    files = [*ROOT.glob("drkit/**/*.py"), *ROOT.glob("lab/drkit_lab/*.py")]
    mistakes = [
        f"{file.relative_to(ROOT)}: {mistake}"
        for file in files
        for text in read_strings(file)
        for mistake in find_mistakes(text)
    ]
    assert not mistakes, "\n".join(mistakes)


@pytest.mark.parametrize(
    "hint", ["try: drkit undo --only VALUE", "drkit setup keys import", "list them: drkit snapshots"]
)
def test_wrong_command_is_noticed(hint: str) -> None:
    assert list(find_mistakes(hint))


@pytest.mark.parametrize("name", ["restore", "extract", "undo"])
def test_shared_hints_name_only_options_that_each_restoring_command_has(name: str) -> None:
    texts = [text for file in CHOOSING_BACKUPS for text in read_strings(ROOT / "drkit" / file)]
    suggested = loose_options("\n".join(texts).replace("without --resume", ""))
    assert suggested - options_of(subcommands(DRKIT)[name]) == set()
