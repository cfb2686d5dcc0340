"""MkDocs hooks that add the pages from outside ``docs/`` and generate the references from the code.

Pages are written to be read in the repository. These hooks adapt their links and their Markdown to the site.
"""

from __future__ import annotations

import inspect
import json
import os
import re
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

import typer.main
from markdown_it import MarkdownIt
from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page
from pydantic import BaseModel
from pydantic_core import to_jsonable_python

from drkit.cli.main import app
from drkit.common.errors import EXIT_CODES
from drkit.config.model import Config, field_descriptions, nested_models
from drkit.config.sections import Secret

ROOT = Path(__file__).resolve().parents[1]
_INCLUDED = (
    "README.md",
    "CONTRIBUTING.md",
    "CHANGELOG.md",
    "SECURITY.md",
    "runbooks/**/*.md",
    "cronjobs/*.md",
    "cronjobs/*.yaml",
    "cronjobs/examples/*.yaml",
    "monitoring/*.*",
)
_RELATIVE_LINK = re.compile(r"(?<=\]\()[^):#]+(?=[)#])")
_TYPE_NAMES = {"string": "text", "integer": "number", "object": "mapping"}


def on_files(files: Files, config: MkDocsConfig) -> None:
    """Add the pages from outside ``docs/``."""
    for pattern in _INCLUDED:
        for path in sorted(ROOT.glob(pattern)):
            files.append(File.generated(config, _site_path(path), abs_src_path=str(path)))


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    """Return a page with its generated parts, and with links that work in the site."""
    source = Path(str(page.file.abs_src_path))

    def site_link(link: re.Match[str]) -> str:
        return os.path.relpath(_site_path(source.parent / link[0]), Path(page.file.src_uri).parent)

    generated: dict[str, Callable[[], Iterable[str]]] = {
        "exit codes": _exit_codes,
        "commands": lambda: _command_sections(typer.main.get_command(app), "drkit", None),
        "configuration": lambda: _config_sections(Config, ""),
    }
    markdown = _RELATIVE_LINK.sub(site_link, _from_commonmark(markdown))
    return re.sub(r"<!-- generated: (.+) -->", lambda marker: "\n".join(generated[marker[1]]()), markdown)


def _site_path(path: Path) -> str:
    return path.resolve().relative_to(ROOT).as_posix().removeprefix("docs/")


def _from_commonmark(markdown: str) -> str:
    """Adapt to MkDocs, which needs a blank line before each list and table, and rejects a fence's ``exit=3``."""
    lines = re.sub(r"(?m)^(```\w+) exit=\d+$", r"\1", markdown).split("\n")
    for token in MarkdownIt().enable("table").parse(markdown):
        if token.level == 0 and token.map and token.type.endswith(("list_open", "table_open")):
            lines[token.map[0]] = "\n" + lines[token.map[0]]
    return "\n".join(lines)


def _exit_codes() -> list[str]:
    return ["| Code | Meaning |", "|---|---|", *(f"| {code} | {meaning} |" for code, meaning in EXIT_CODES.items())]


def _command_sections(command: Any, name: str, parent: Any) -> Iterator[str]:
    context = command.context_class(command, info_name=name, parent=parent, terminal_width=80)
    yield f"## {context.command_path}\n\n```text\n{command.get_help(context)}\n```\n"
    for child_name, child in sorted(getattr(command, "commands", {}).items()):
        if not child.hidden:
            yield from _command_sections(child, child_name, context)


def _config_sections(model: type[BaseModel], path: str) -> Iterator[str]:
    """Yield the table of a model's keys, and then those of the models below it."""
    descriptions = field_descriptions(model)
    properties = model.model_json_schema()["properties"]
    heading = "###" if "." in path.removesuffix(".NAME") else "##"
    yield f"\n{heading} `{path or 'drkit.yaml'}`\n\n{inspect.getdoc(model)}\n"
    yield "| Key | Type | Default | Meaning |\n|---|---|---|---|"
    sections: list[str] = []
    for name, field in model.model_fields.items():
        key = field.alias or name
        children = [child for child in nested_models(field.annotation) if child is not Secret]
        default = "required" if field.is_required() else _format_default(field.default)
        yield f"| `{key}` | {_format_type(properties[key])} | {default} | {descriptions[name]} |"
        suffix = {"array": "[]", "object": ".NAME"}.get(properties[key].get("type"), "")
        for child in children:
            sections += _config_sections(child, f"{path}.{key}{suffix}".lstrip("."))
    yield from sections


def _format_type(schema: dict[str, Any]) -> str:
    if choices := schema.get("anyOf") or schema.get("oneOf"):
        return " or ".join(dict.fromkeys(_format_type(choice) for choice in choices if choice.get("type") != "null"))
    if "$ref" in schema:
        return "secret" if schema["$ref"].endswith("/Secret") else "section"
    if "enum" in schema:
        return ", ".join(f"`{value}`" for value in schema["enum"])
    if "items" in schema:
        return f"list of {_format_type(schema['items'])}"
    name = str(schema.get("format") or schema["type"])
    return _TYPE_NAMES.get(name, name)


def _format_default(value: object) -> str:
    plain = to_jsonable_python(value.model_dump(exclude_unset=True) if isinstance(value, BaseModel) else value)
    return "" if plain in (None, [], {}) else f"`{json.dumps(plain).removesuffix('.0')}`"
