"""Editing a node's k3s settings while preserving the rest of its configuration files.

A restore uses this to adapt the backed-up files of an old node to the machine that replaces it.

In order of precedence, k3s reads its command line, its configuration files from last to first, and its environment. A
list on the command line replaces the one in the files, and ``key+`` in a file appends to a list
(docs.k3s.io/installation/configuration). drkit moves the command-line flags into a final drop-in file, where they keep
their precedence. The files then hold all settings, for a normal start as well as for the ``cluster-reset`` that
restores etcd. A *drop-in* is a file in ``config.yaml.d``, and the final one is normally ``zzz-drkit.yaml``.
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
_TRUE_SPELLINGS = frozenset({"1", "t", "T", "true", "True", "TRUE"})
"""What Go's ``strconv.ParseBool``, which reads the flags of k3s, takes for true."""
_YAML_WIDTH = 10_000
"""Wide enough that no line is wrapped."""
_DROP_IN_HEADER = "# Written by drkit restore: the former command-line flags, and the settings of this machine.\n"
_COMMAND_WORDS = 2
"""A command line starts with the program and its subcommand, as in ``k3s server``."""

_EXEC_START = re.compile(
    r"""
    ^ExecStart=
    (?P<command>
        [^\S\n]* \S         # not empty: an empty ExecStart= only resets the earlier ones
        (?: [^\n]* \\\n )*  # lines that a backslash continues
        [^\n]*
    )$
    """,
    re.MULTILINE | re.VERBOSE,
)
_ENVIRONMENT = re.compile(r"^Environment=(?P<assignments>.*)$", re.MULTILINE)


class K3sConfigEditor:
    """An editable view of one node's k3s settings across configuration files, unit and environment.

    Settings are named as in ``config.yaml``, such as ``node-ip``, wherever they are defined. Changes stay in memory,
    and the method ``files`` returns their result.

    Args:
        files: the node's files, by absolute path.
        unit: the name without ``.service``, such as ``k3s-agent``.

    Raises:
        SourceFailed: one of the files cannot be parsed.
    """

    def __init__(self, files: Mapping[str, NodeFile], unit: str) -> None:
        self._files = files
        self._unit = unit
        texts = {path: file.content for path, file in files.items()}
        service = k3s.parse_service(texts, unit)

        flags = parse_flags(service.argv)
        self.flags_parsed = flags is not None
        """Whether the command line could be parsed. If not, it is left unchanged."""
        self._overrides: dict[str, Any] = dict(flags or {})
        """The settings of the final drop-in file. At first, these are the flags."""
        self._config_flag = str(self._overrides.pop("config", ""))
        self._has_moved_flags = bool(self._overrides)

        variables = {k3s.VARIABLES[name]: value for name, value in service.environment.items() if name in k3s.VARIABLES}
        self.path = self._config_flag or str(variables.pop("config", "")) or k3s.CONFIG
        """The main configuration file."""

        self._variables = {key: value for key, value in variables.items() if value}
        """The settings that come from the environment."""
        self._removed_variables: set[str] = set()
        self._environment_files = service.environment_files

        self._drop_ins = k3s.find_drop_ins(texts, self.path)
        self._documents = {
            path: k3s.load_config_file(path, texts[path], _round_trip_yaml())
            for path in (self.path, *self._drop_ins)
            if path in texts
        }
        """The parsed configuration files by path, in ascending precedence."""
        self._changed_paths: set[str] = set()

    def value(self, key: str) -> Any:
        """Return the effective value, or None if it is unset. List settings always return a list."""
        effective: Any = self._variables.get(key)
        for document in (*self._documents.values(), self._overrides):
            effective = document.get(key, effective)
            if f"{key}+" in document:
                effective = [*as_list(effective), *as_list(document[f"{key}+"])]

        return as_list(effective) if key in LIST_SETTINGS else effective

    def text(self, key: str) -> str:
        """Return the effective value as a string, with list items joined by commas. It is empty if unset."""
        return ",".join(as_list(self.value(key)))

    def is_enabled(self, key: str) -> bool:
        """Return whether a boolean setting is on. One that is unset is off."""
        return self.text(key) in _TRUE_SPELLINGS

    def set(self, key: str, value: Any) -> None:
        """Change a setting wherever it is defined, or else add it to the final drop-in file."""
        defined_in = [path for path, document in self._documents.items() if key in document or f"{key}+" in document]
        for path in defined_in:
            document = self._documents[path]
            document.pop(f"{key}+", None)
            document[key] = value
            self._changed_paths.add(path)

        self._overrides.pop(f"{key}+", None)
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
                    self._changed_paths.add(path)

        for name in (key, f"{key}+"):
            self._overrides.pop(name, None)

        if self._variables.pop(key, None) is not None:
            self._removed_variables.add(key)

    def extend(self, key: str, values: Sequence[str]) -> list[str]:
        """Append the missing values to a list in the final drop-in file, and return them."""
        missing = [value for value in values if value not in self.value(key)]
        if missing:
            # If the drop-in does not set the list itself, it must append to that of the other files.
            name = key if key in self._overrides else f"{key}+"
            self._overrides[name] = [*as_list(self._overrides.get(name)), *missing]

        return missing

    def replace(self, change: Callable[[str, str], str]) -> None:
        """Replace every string value in place with ``change(key, value)``."""
        for path, document in self._documents.items():
            if _replace_values(document, change):
                self._changed_paths.add(path)

        _replace_values(self._overrides, change)
        self._variables = {key: change(key, value) for key, value in self._variables.items()}

    def files(self) -> dict[str, NodeFile]:
        """Return the resulting configuration, unit and environment files, by absolute path."""
        result = {path: file for path, file in self._files.items() if path in self._documents}
        for path in self._changed_paths:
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
        """Return the rewritten unit, its drop-ins and its environment files."""
        result = {}
        for path, file in self._files.items():
            if self._is_unit_file(path):
                rewrite = self._rewrite_unit_file
            elif any(fnmatchcase(path, pattern) for pattern in self._environment_files):
                rewrite = self._rewrite_environment_file
            else:
                continue

            text = rewrite(file.content.decode(errors="surrogateescape"))
            result[path] = NodeFile(text.encode(errors="surrogateescape"), file.mode)

        return result

    def _is_unit_file(self, path: str) -> bool:
        is_drop_in = path.startswith(f"/etc/systemd/system/{self._unit}.service.d/") and path.endswith(".conf")
        return is_drop_in or path in k3s.unit_paths(self._unit)

    def _rewrite_unit_file(self, text: str) -> str:
        text = _ENVIRONMENT.sub(self._rewrite_environment_directive, text)
        if self._has_moved_flags:
            text = _EXEC_START.sub(self._rewrite_exec_start, text)

        return text

    def _rewrite_exec_start(self, match: re.Match[str]) -> str:
        """Drop the flags that have moved to the final drop-in file. ``--config`` stays, so that k3s finds it."""
        words = shlex.split(match["command"].replace("\\\n", " "))
        command = words[:_COMMAND_WORDS]
        if self._config_flag:
            command.append(f"--config={self._config_flag}")

        return "ExecStart=" + " ".join(map(_quote, command))

    def _rewrite_environment_directive(self, match: re.Match[str]) -> str:
        """Rewrite a line such as ``Environment=K3S_URL=... K3S_TOKEN=...``. Without a change, it keeps its quoting."""
        assignments = []
        changed = False

        for word in shlex.split(match["assignments"]):
            name, _, before = word.partition("=")
            after = self._new_variable_value(name, before)
            if after != before:
                changed = True
            if after is not None:
                assignments.append(_quote(f"{name}={after}"))

        if not changed:
            return match.group()
        return "Environment=" + " ".join(assignments)

    def _rewrite_environment_file(self, text: str) -> str:
        return "".join(self._rewrite_environment_line(line) for line in text.splitlines(keepends=True))

    def _rewrite_environment_line(self, line: str) -> str:
        match = k3s.ENVIRONMENT_LINE.fullmatch(line.rstrip("\n"))
        if match is None:
            return line

        name = match["name"]
        before = match["value"].strip().strip("'\"")
        after = self._new_variable_value(name, before)

        if after is None:
            return ""
        if after == before:
            return line
        return f"{name}={_quote(after)}\n"

    def _new_variable_value(self, name: str, old_value: str) -> str | None:
        """Return the new value of an environment variable, or None if it was removed."""
        key = k3s.VARIABLES.get(name, "")
        if key in self._removed_variables:
            return None

        return self._variables.get(key, old_value)


def _quote(word: str) -> str:
    """Quote a word so that systemd and a shell both read it the same way."""
    if re.fullmatch(r"[A-Za-z0-9_./:@%,=+-]+", word):
        return word

    escaped = word.replace("\\", "\\\\").replace('"', '\\"')
    return f'"{escaped}"'


def _replace_values(document: dict[str, Any], change: Callable[[str, str], str]) -> bool:
    """Apply ``change`` to the strings of a document in place, and return whether any has changed."""
    changed = False

    for key, value in document.items():
        setting = str(key).removesuffix("+")
        if isinstance(value, list):
            for index, item in enumerate(value):
                updated = change(setting, item) if isinstance(item, str) else item
                if updated != item:
                    value[index] = updated
                    changed = True
        elif isinstance(value, str):
            updated = change(setting, value)
            if updated != value:
                document[key] = updated
                changed = True

    return changed


def as_list(value: Any) -> list[str]:
    """Normalize a setting to a list of strings."""
    if value is None:
        return []
    if isinstance(value, list | tuple):
        return [str(item) for item in value]
    if isinstance(value, bool):
        return [str(value).lower()]
    return [str(value)]


def parse_flags(words: Sequence[str]) -> dict[str, Any] | None:
    """Convert a ``k3s server`` or ``k3s agent`` command line to settings, or return None if it is ambiguous.

    ``k3s server --cluster-init --disable traefik`` gives ``{"cluster-init": True, "disable": ["traefik"]}``.
    """
    if not words:
        return {}

    has_subcommand = len(words) >= _COMMAND_WORDS and words[1] in {"server", "agent"}
    has_variables = any("$" in word for word in words)
    if not has_subcommand or has_variables:
        return None

    settings: dict[str, Any] = {}
    remaining = list(words[_COMMAND_WORDS:])
    while remaining:
        flag, equals_sign, attached_value = remaining.pop(0).partition("=")
        key = _setting_of_flag(flag)
        if not key:
            return None

        value = attached_value if equals_sign else _take_value(key, remaining)
        if key in LIST_SETTINGS or key in settings:
            settings[key] = [*as_list(settings.get(key)), str(value)]
        else:
            settings[key] = value

    return settings


def _setting_of_flag(flag: str) -> str:
    """Return the setting that a short or a long flag stands for, or an empty string for any other word."""
    if key := k3s.SHORT_FLAGS.get(flag):
        return key

    return flag.removeprefix("--") if flag.startswith("--") else ""


def _take_value(key: str, remaining: list[str]) -> str | bool:
    """Remove and return the next word if it is the value of the flag before it. A flag without a value means True."""
    # The value of a list setting may look like a flag itself, as in: --kubelet-arg --max-pods=200
    if remaining and (key in LIST_SETTINGS or not remaining[0].startswith("-")):
        return remaining.pop(0)

    return True


def _round_trip_yaml() -> YAML:
    """Return a reader and writer that keeps comments, order and quotes."""
    yaml = YAML(typ="rt", pure=True)
    yaml.preserve_quotes = True
    yaml.width = _YAML_WIDTH
    return yaml


def _dump_yaml(document: Mapping[str, Any]) -> bytes:
    buffer = BytesIO()
    _round_trip_yaml().dump(document, buffer)
    return buffer.getvalue()
