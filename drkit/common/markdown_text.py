"""Render Markdown as plain text for a terminal."""

from __future__ import annotations

from collections.abc import Iterator

from markdown_it import MarkdownIt
from markdown_it.tree import SyntaxTreeNode

from drkit.common.text_format import fit_table, wrap_line


def render_text(markdown: str, width: int) -> str:
    """Return the text with its prose indented and wrapped to ``width``.

    Code blocks are neither wrapped nor indented, because either would break a copied script or YAML snippet.
    """
    document = SyntaxTreeNode(MarkdownIt("commonmark", {"html": False}).enable("table").parse(markdown))
    return "\n\n".join("\n".join(_block(node, width, "  ")) for node in document.children)


def _block(node: SyntaxTreeNode, width: int, prefix: str) -> Iterator[str]:
    """Yield the lines of a block. ``prefix`` starts the first line, and sets the indentation of the others."""
    indent = " " * len(prefix)
    if node.type == "heading":
        lines = wrap_line(_inline(node), width, 0)
        yield from (*lines, ("=" if node.tag == "h1" else "-") * max(map(len, lines)))
    elif node.type in {"fence", "code_block"}:
        yield from node.content.splitlines()
    elif node.type == "paragraph":
        yield from wrap_line(prefix + _inline(node), width, len(indent))
    elif node.type == "table":
        headings, *rows = ([_inline(cell) for cell in row.children] for part in node.children for row in part.children)
        yield from (indent + line for line in fit_table(headings, rows, width - len(indent)))
    elif node.type in {"bullet_list", "ordered_list"}:
        for item in node.children:
            yield from _block(item, width, f"{indent}{item.info}{item.markup} ")
    else:
        for position, child in enumerate(node.children):
            yield from _block(child, width, indent if position else prefix)


def _inline(node: SyntaxTreeNode) -> str:
    if node.type == "code_inline":
        return f"`{node.content}`"
    if node.type in {"softbreak", "hardbreak"}:
        return " "
    return "".join(map(_inline, node.children)) if node.children else node.content
