"""What the stand-in for k3s is built of: pure functions from versions to Go modules, build commands and image names."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from pathlib import Path

KUBERNETES = "1.34.3"
ETCD = "3.5.16"
COREDNS = "1.12.4"
LOCAL_PATH = "0.0.30"
KINE = "0.17.5"
KUBE_ROUTER = "2.1.0"

GO_NEEDED = (1, 24)
"""The oldest Go that these modules accept."""

MODULES = Path(__file__).with_name("modules")
"""For each module its go.sum (the pinned hashes) and, where it has one, its own program."""


@dataclass(frozen=True)
class Module:
    """One Go module that becomes one or more static programs.

    Attributes:
        name: of its directory.
        requires: module path to version, without the ``v``.
        packages: the main packages to build: ``.``, a subdirectory, or a package of a required module.
        variables: what the linker sets, by the variable's full name.
        go: the oldest Go that it accepts; an older one fetches that first.
        place: where its directory is.
    """

    name: str
    requires: tuple[tuple[str, str], ...]
    packages: tuple[str, ...] = (".",)
    variables: tuple[tuple[str, str], ...] = ()
    go: str = "1.24.0"
    place: Path = MODULES

    @property
    def source(self) -> Path:
        """The directory with its go.sum and its own program."""
        return self.place / self.name

    @property
    def programs(self) -> list[str]:
        """The names that Go gives to the programs."""
        return [self.name if package == "." else package.rpartition("/")[2] for package in self.packages]


ADDONS_MODULE = Module(
    "addons",
    requires=(
        ("github.com/coredns/coredns", COREDNS),
        ("github.com/rancher/local-path-provisioner", LOCAL_PATH),
        ("github.com/cloudnativelabs/kube-router/v2", KUBE_ROUTER),
    ),
    packages=("./coredns", "./kube-router", "./pause", "github.com/rancher/local-path-provisioner"),
    variables=(("main.VERSION", f"v{LOCAL_PATH}"),),
)
"""One module for all add-ons: client-go takes most of the compile time, and this way it is compiled once."""

KINE_MODULE = Module(
    "kine", requires=(("github.com/k3s-io/kine", KINE),), packages=("github.com/k3s-io/kine",), go="1.26.5"
)
"""Needed only for the datastores SQLite and PostgreSQL."""


def go_mod(module: Module) -> str:
    """The go.mod that names what the module needs; Go itself finds the rest, which go.sum pins."""
    lines = [f"module drkit.lab/{module.name}", "", f"go {module.go}", ""]
    lines += [f"require {path} v{version}" for path, version in module.requires]
    return "\n".join(lines) + "\n"


def build_command(module: Module, go: str) -> list[str]:
    """Return the command that builds the programs into ``out/`` when it is run in the module's directory."""
    variables = [f"-X {name}={value}" for name, value in module.variables]
    flags = " ".join(["-s", "-w", *variables])
    return [
        *(go, "build", "-trimpath", "-buildvcs=false", "-ldflags", flags),
        "-mod=mod",  # go.mod names only the direct requirements
        "-gcflags=all=-l -dwarf=false",  # compile time matters more here than inlining and debug information
        *("-o", "out/", *module.packages),
    ]


def digest(module: Module) -> str:
    """Names the build of a module by all that goes into it."""
    content = hashlib.sha256()
    content.update(go_mod(module).encode())
    content.update("\0".join(build_command(module, "go")).encode())
    for path in sorted(filter(Path.is_file, module.source.rglob("*"))):
        content.update(bytes(path.relative_to(module.source)) + b"\0" + path.read_bytes() + b"\0")
    return content.hexdigest()[:16]


def new_enough(version_line: str) -> bool:
    """Whether the answer of ``go version`` names a Go that can build the modules."""
    for word in version_line.split():
        if word.startswith("go1."):
            numbers = word[2:].split(".")
            digits = "".join(letter for letter in numbers[1] if letter.isdigit())
            return (int(numbers[0]), int(digits or 0)) >= GO_NEEDED
    return False


def text_digest(parts: list[str]) -> str:
    """A short name for all of ``parts``."""
    return hashlib.sha256("\0".join(parts).encode()).hexdigest()[:16]
