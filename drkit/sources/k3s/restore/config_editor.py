"""Editing a node's k3s settings while preserving the rest of its configuration files.

In order of precedence, k3s reads its command line, its configuration files from last to first, and its environment. A
list on the command line replaces the one in the files, and ``key+`` in a file appends to a list
(docs.k3s.io/installation/configuration). drkit moves the command-line flags into a final drop-in file, where they keep
their precedence. The files then hold all settings, for a cluster reset as well as for a normal start.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Mapping, Sequence
from fnmatch import fnmatchcase
from io import BytesIO
from typing import Any

from ruamel.yaml import YAML

from drkit.cluster import k3s
from drkit.sources.k3s.file_archive import NodeFile

LIST_SETTINGS = frozenset(
    {
        "disable",
        "node-label",
        "node-taint",
        "tls-san",
        "kubelet-arg",
        "kube-proxy-arg",
        "kube-apiserver-arg",
        "kube-controller-manager-arg",
        "kube-cloud-controller-manager-arg",
        "kube-scheduler-arg",
        "etcd-arg",
    }
)
"""Settings that are lists even if they have a single value."""
_YAML_WIDTH = 10_000
"""Wide enough that no line is wrapped."""
_DROP_IN_HEADER = "# Written by drkit restore: the former command-line flags, and the settings of this machine.\n"
_EXEC_START = re.compile(r"^ExecStart=[^\S\n]*\S(?:[^\n]*\\\n)*[^\n]*$", re.MULTILINE)
_ENVIRONMENT = re.compile(r"^Environment=(.*)$", re.MULTILINE)


class K3sConfigEditor:
    """An editable view of one node's k3s settings across configuration files, unit and environment.

    Raises:
        SourceFailed: one of the files cannot be parsed.
    """

    def __init__(self, files: Mapping[str, NodeFile], unit: str) -> None:
        texts = {path: file.content for path, file in files.items()}
        self._files = files
        self._unit = unit
        service = k3s.parse_service(texts, unit)
        self._environment_files = service.environment_files
        parsed = parse_flags(service.argv)
        self.flags_parsed = parsed is not None
        """Whether the command line could be parsed. If not, it is left unchanged."""
        options = dict(parsed or {})
        self._config_flag = str(options.pop("config", ""))
        variables = {k3s.VARIABLES[name]: value for name, value in service.environment.items() if name in k3s.VARIABLES}
        self.path = self._config_flag or str(variables.pop("config", "")) or k3s.CONFIG
        """The main configuration file."""
        self._drop_ins = k3s.find_drop_ins(texts, self.path)
        self._documents = {
            path: k3s.load_config_file(path, texts[path], _loader())
            for path in (self.path, *self._drop_ins)
            if path in texts
        }
        self._flags = options
        self._variables = {name: value for name, value in variables.items() if value}
        self._changed: set[str] = set()
        self._overrides: dict[str, Any] = dict(options)
        self._removed: set[str] = set()

    def value(self, key: str) -> Any:
        """Return the effective value, or None if it is unset. List settings always return a list."""
        effective: Any = self._variables.get(key)
        for document in self._documents.values():
            effective = document.get(key, effective)
            if f"{key}+" in document:
                effective = [*as_list(effective), *as_list(document[f"{key}+"])]
        effective = self._overrides.get(key, effective)
        if f"{key}+" in self._overrides:
            effective = [*as_list(effective), *as_list(self._overrides[f"{key}+"])]
        return as_list(effective) if key in LIST_SETTINGS else effective

    def text(self, key: str) -> str:
        """Return the effective value as a string, with list items joined by commas."""
        return ",".join(as_list(self.value(key)))

    def is_enabled(self, key: str) -> bool:
        return self.text(key) in {"true", "1", "t"}

    def set(self, key: str, value: Any) -> None:
        """Change a setting wherever it is defined, or else add it to the final drop-in file."""
        self._overrides.pop(f"{key}+", None)
        defined_in = [path for path, document in self._documents.items() if key in document or f"{key}+" in document]
        for path in defined_in:
            document = self._documents[path]
            document.pop(f"{key}+", None)
            document[key] = value
            self._changed.add(path)
        if key in self._overrides or not defined_in:
            self._overrides[key] = value
        if key in self._variables:
            self._variables[key] = ",".join(as_list(value))

    def remove(self, key: str) -> None:
        """Remove a setting wherever it is defined."""
        for path, document in self._documents.items():
            for name in (key, f"{key}+"):
                if name in document:
                    del document[name]
                    self._changed.add(path)
        for name in (key, f"{key}+"):
            self._overrides.pop(name, None)
        if self._variables.pop(key, None) is not None:
            self._removed.add(key)

    def extend(self, key: str, values: Sequence[str]) -> list[str]:
        """Append the missing values to a list in the final drop-in file, and return them."""
        new = [value for value in values if value not in self.value(key)]
        if new and key in self._overrides:
            self._overrides[key] = [*as_list(self._overrides[key]), *new]
        elif new:
            self._overrides[f"{key}+"] = [*as_list(self._overrides.get(f"{key}+")), *new]
        return new

    def replace(self, change: Callable[[str, str], str]) -> None:
        """Replace every string value in place with ``change(key, value)``."""
        for path, document in self._documents.items():
            if _replace_values(document, change):
                self._changed.add(path)
        _replace_values(self._overrides, change)
        self._variables = {key: change(key, value) for key, value in self._variables.items()}

    def files(self) -> dict[str, NodeFile]:
        """Return the resulting configuration, unit and environment files."""
        result = {path: file for path, file in self._files.items() if path in self._documents}
        for path in self._changed:
            result[path] = NodeFile(_dump_yaml(self._documents[path]), self._files[path].mode)
        if self._overrides:
            result[self._overrides_path()] = NodeFile(_DROP_IN_HEADER.encode() + _dump_yaml(self._overrides))
        return {**result, **self._service_files()}

    def _overrides_path(self) -> str:
        """Return a drop-in path that sorts after all existing ones."""
        name = "zzz-drkit.yaml"
        while self._drop_ins and f"{self.path}.d/{name}" <= self._drop_ins[-1]:
            name = f"z{name}"
        return f"{self.path}.d/{name}"

    def _service_files(self) -> dict[str, NodeFile]:
        result = {}
        folder = f"/etc/systemd/system/{self._unit}.service.d/"
        for path, file in self._files.items():
            if path in k3s.unit_paths(self._unit) or (path.startswith(folder) and path.endswith(".conf")):
                text = file.content.decode(errors="surrogateescape")
                text = _ENVIRONMENT.sub(self._rewrite_environment, text)
                text = _EXEC_START.sub(self._rewrite_exec_start, text) if self.flags_parsed and self._flags else text
            elif any(fnmatchcase(path, pattern) for pattern in self._environment_files):
                lines = file.content.decode(errors="surrogateescape").splitlines(keepends=True)
                text = "".join(map(self._rewrite_variable, lines))
            else:
                continue
            result[path] = NodeFile(text.encode(errors="surrogateescape"), file.mode)
        return result

    def _rewrite_exec_start(self, match: re.Match[str]) -> str:
        words = shlex.split(match[0].replace("\\\n", " ").partition("=")[2])
        command = words[:2] + ([f"--config={self._config_flag}"] if self._config_flag else [])
        return "ExecStart=" + " ".join(map(_quote, command))

    def _rewrite_environment(self, match: re.Match[str]) -> str:
        pairs = [word.partition("=") for word in shlex.split(match[1])]
        updated = [(name, self._variable(name, value)) for name, _, value in pairs]
        if [(name, value) for name, _, value in pairs] == updated:
            return match[0]
        return "Environment=" + " ".join(_quote(f"{name}={value}") for name, value in updated if value is not None)

    def _rewrite_variable(self, line: str) -> str:
        match = k3s.ENVIRONMENT_LINE.fullmatch(line.rstrip("\n"))
        if match is None:
            return line
        before = match[2].strip().strip("'\"")
        after = self._variable(match[1], before)
        if after == before:
            return line
        return "" if after is None else f"{match[1]}={_quote(after)}\n"

    def _variable(self, name: str, value: str) -> str | None:
        """Return the new value of an environment variable, or None if it was removed."""
        key = k3s.VARIABLES.get(name, "")
        return None if key in self._removed else self._variables.get(key, value)


def _quote(word: str) -> str:
    """Quote a word so that systemd and a shell both read it the same way."""
    if re.fullmatch(r"[A-Za-z0-9_./:@%,=+-]+", word):
        return word
    return '"' + word.replace("\\", "\\\\").replace('"', '\\"') + '"'


def _replace_values(mapping: dict[str, Any], change: Callable[[str, str], str]) -> bool:
    changed = False
    for key, value in mapping.items():
        name = str(key).removesuffix("+")
        if isinstance(value, list):
            for index, item in enumerate(value):
                updated = change(name, item) if isinstance(item, str) else item
                if updated != item:
                    value[index] = updated
                    changed = True
        elif isinstance(value, str) and (updated := change(name, value)) != value:
            mapping[key] = updated
            changed = True
    return changed


def as_list(value: Any) -> list[str]:
    """Normalize a setting to a list of strings."""
    if value is None:
        return []
    if isinstance(value, list | tuple):
        return [str(item) for item in value]
    return [str(value).lower() if isinstance(value, bool) else str(value)]


def parse_flags(words: Sequence[str]) -> dict[str, Any] | None:
    """Convert a ``k3s server`` or ``k3s agent`` command line to settings, or return None if it is ambiguous."""
    if not words:
        return {}
    if len(words) < 2 or words[1] not in {"server", "agent"} or any("$" in word for word in words):  # noqa: PLR2004 - program, command
        return None
    settings: dict[str, Any] = {}
    rest = list(words[2:])
    while rest:
        name, has_value, value = rest.pop(0).partition("=")
        key = k3s.SHORT_FLAGS.get(name) or (name[2:] if name.startswith("--") else "")
        if not key:
            return None
        argument: Any = value
        if not has_value:
            argument = rest.pop(0) if rest and (key in LIST_SETTINGS or not rest[0].startswith("-")) else True
        if key in LIST_SETTINGS or key in settings:
            settings[key] = [*as_list(settings.get(key)), str(argument)]
        else:
            settings[key] = argument
    return settings


def _loader() -> YAML:
    loader = YAML(typ="rt", pure=True)
    loader.preserve_quotes = True
    loader.width = _YAML_WIDTH
    return loader


def _dump_yaml(document: Mapping[str, Any]) -> bytes:
    buffer = BytesIO()
    _loader().dump(document, buffer)
    return buffer.getvalue()
