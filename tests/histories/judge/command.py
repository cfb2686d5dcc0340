"""One run of drkit: what the owner asked for, what drkit printed, and the states around it."""

from __future__ import annotations

import re
import shlex
from dataclasses import dataclass
from itertools import pairwise, takewhile
from pathlib import Path

from tests.histories.judge.contents import Values
from tests.histories.judge.state import State, Volume, application_in

_POINT = r"\d{8}T\d{6}Z-[0-9a-f]{6}"
_VOLUME_KINDS = ("volumes", "database", "globals", "command")
_GROUPS = ("status", "setup", "restore", "backups")
_OBJECTS = "Kubernetes objects"
_SECONDS = {"s": 1, "min": 60, "h": 3600}


@dataclass(frozen=True, kw_only=True)
class Selector:
    """A name on the command line, or that of a source. An empty field stands for all."""

    application: str
    volume: str = ""
    """A database server counts as its volume, because the two have the same name in a history."""
    file: str = ""
    object_name: str = ""
    """As in ``configmap app1/settings``."""
    has_data: bool = True
    has_objects: bool = True

    @classmethod
    def parse(cls, text: str) -> Selector:
        """Read a name as ``docs/guides/undo.md`` describes it."""
        name, _, file = text.partition(":")
        name, _, _node = name.partition("@")
        application = application_in(name)

        match name.removeprefix("namespace/").split("/"):
            case ["manifests", namespace, kind, item] | [namespace, kind, item] if namespace in {application, "-"}:
                singular = kind.lower().removesuffix(".apps").removesuffix("s")
                full_name = item if namespace == "-" else f"{namespace}/{item}"
                return cls(application=application, object_name=f"{singular} {full_name}", has_data=False)
            case ["manifests", *_]:
                return cls(application=application, has_data=False)
            case [kind, namespace, volume, *_] if kind in _VOLUME_KINDS:
                return cls(application=application, volume=f"{namespace}/{volume}", file=file, has_objects=False)
            case [kind, *_] if kind in _VOLUME_KINDS:
                return cls(application=application, has_objects=False)
            case [namespace, volume]:
                return cls(application=application, volume=f"{namespace}/{volume}", file=file, has_objects=False)
            case _:
                return cls(application=application)

    def selects_volume(self, volume: Volume) -> bool:
        is_own = application_in(volume.name) == self.application
        return self.has_data and is_own and self.volume in {"", volume.name}

    def selects_file(self, file: str) -> bool:
        return self.file in {"", file}

    def selects_object(self, name: str) -> bool:
        is_own = application_in(name) == self.application
        return self.has_objects and is_own and self.object_name in {"", name.lower()}


@dataclass(frozen=True)
class Words:
    """The arguments of drkit."""

    words: tuple[str, ...]

    def __str__(self) -> str:
        return shlex.join(("drkit", *self.words))

    def __contains__(self, option: str) -> bool:
        return option in self.words

    @property
    def verb(self) -> str:
        """The command with its subcommand, such as ``status accept``."""
        command, *arguments = self.words
        has_subcommand = command in _GROUPS and arguments and not arguments[0].startswith("-")

        return f"{command} {arguments[0]}" if has_subcommand else command

    @property
    def restores(self) -> bool:
        return self.verb in {"undo", "restore"} and "--plan" not in self

    @property
    def chooses_time(self) -> bool:
        return any(option in self for option in ("--point", "--at", "--take"))

    def values_of(self, option: str) -> list[str]:
        return [value for word, value in pairwise(self.words) if word == option and not value.startswith("--")]

    @property
    def selectors(self) -> list[Selector]:
        if self.verb == "undo":
            names = [*takewhile(lambda word: not word.startswith("--"), self.words[1:])]
        else:
            names = self.values_of("--only")

        paths = self.values_of("--path") or [""]
        return [Selector.parse(f"{name}:{path}".removesuffix(":")) for name in names for path in paths]


@dataclass(frozen=True, kw_only=True)
class Command:
    words: Words
    typed: Words
    """What the owner has typed before following any hint."""
    config: Path
    status: int
    output: str
    before: State
    after: State
    backed_up_volumes: frozenset[Volume] = frozenset()
    """Those of earlier backups. Nothing else shows that a directory was the hostPath of a deleted workload."""
    started: float
    """By the monotonic clock."""
    streamed: Values = frozenset()
    """The writes that applications have acknowledged while the command ran."""

    @property
    def saved_points(self) -> set[str]:
        return saved_points(self.output)

    @property
    def sealed_points(self) -> set[str]:
        return set(re.findall(rf"^backup ({_POINT}): complete", self.output, re.MULTILINE))

    @property
    def used_points(self) -> dict[str, str]:
        """The point of each source in the preview, apart from those of PostgreSQL that have no values."""
        output = self.output.replace(f"\n{_OBJECTS} ", "\nmanifests ")
        rows = re.findall(rf"^(\S+) +({_POINT}) ", output, re.MULTILINE)
        return {source: point for source, point in rows if not re.fullmatch(r"globals/.*|.*/postgres", source)}

    @property
    def preview(self) -> list[str]:
        """The lines under ``changes:``."""
        blocks = re.findall(r"^changes:\n((?:  .*\n)+)", self.output, re.MULTILINE)
        return [line.strip() for block in blocks for line in block.splitlines()]

    @property
    def given_up(self) -> list[Selector]:
        """The sources whose loss the owner has confirmed, after drkit has named them."""
        lines = re.findall(r"lost for good: (.*)", self.output) if "--no-save" in self.words else []
        names = [word.rstrip(",") for line in lines for word in line.split()]

        return [Selector.parse(name) for name in names if application_in(name) or name == "manifests"]

    @property
    def says_safe(self) -> bool:
        return self.words.verb == "status" and bool(re.search(r"^\S+: SAFE", self.output, re.MULTILINE))

    def stated_loss(self, application: str) -> float:
        """Return the most seconds that the status can mean for an application.

        One without a row would lose nothing. If the table leaves out rows, it would lose as much as the worst one.
        """
        row = re.search(rf"^{re.escape(application)} .*(?:\n +the last .*)*", self.output, re.MULTILINE)
        is_table_cut = re.search(r"^and \d+ more: ", self.output, re.MULTILINE)

        if row:
            statement = row[0]
        else:
            statement = self.output if is_table_cut else ""
        losses = re.findall(r"the last (\d+) (s|min|h)\b", statement)

        return max(((int(number) + 1) * _SECONDS[unit] for number, unit in losses), default=0)


def saved_points(output: str) -> set[str]:
    """Return the backups in which drkit has announced that it has saved something."""
    return set(re.findall(rf"(?:is|are) saved in backup ({_POINT})", output))


def mentions(line: str, name: str) -> bool:
    """Return whether a line has a name or a path, and not only the start of a longer one."""
    return bool(re.search(rf"(?<![\w-]){re.escape(name)}(?![\w-])(?!/(?:data|files))", line))
