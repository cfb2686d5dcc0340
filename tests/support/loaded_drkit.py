"""Importing this module does the work that every command would repeat. Only the server of ``forked_drkit`` does so."""

from __future__ import annotations

import gc
import pkgutil
from functools import cache
from importlib import import_module

import typer.main

import drkit
from drkit.cli.main import app
from drkit.common.values import Value

_PACKAGES = (
    "drkit.backup.",
    "drkit.cli.",
    "drkit.service.monitor.",
    "drkit.restore.",
    "drkit.setup.",
    "drkit.sources.",
)
_LIBRARIES = ("hcloud", "jinja2")


def _import_modules() -> None:
    own_modules = [module.name for module in pkgutil.walk_packages(drkit.__path__, "drkit.")]

    for name in (*_LIBRARIES, *(name for name in own_modules if name.startswith(_PACKAGES))):
        import_module(name)


def _build_validators(base: type[Value]) -> None:
    for model in base.__subclasses__():
        model.model_rebuild(raise_errors=False)
        _build_validators(model)


def _build_command_line() -> None:
    typer.main.get_command = cache(typer.main.get_command)
    typer.main.get_command(app)


gc.disable()
_import_modules()
_build_validators(Value)
_build_command_line()

# A collection in a child would write to every object, and so copy all pages of the server.
gc.freeze()
gc.enable()
