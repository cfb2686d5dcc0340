"""Building the k3s stand-in: compile and cache its Go programs, and write the files of a node image."""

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

MODULES = Path(__file__).with_name("modules")
"""Has one directory per module, with its go.sum and any Go sources."""


@dataclass(frozen=True)
class Module:
    """One Go module that becomes one or more static programs.

    Attributes:
        requires: module path to version, without the ``v``.
        packages: the main packages to build: ``.``, a subdirectory, or a package of a required module.
        variables: the values that the linker sets, by full variable name.
        go: the minimum Go version. An older toolchain downloads this version first.
    """

    name: str
    requires: tuple[tuple[str, str], ...]
    packages: tuple[str, ...] = (".",)
    variables: tuple[tuple[str, str], ...] = ()
    go: str = "1.24.0"
    place: Path = MODULES

    @property
    def source(self) -> Path:
        """The directory with the module's go.sum and sources."""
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
    """Return a go.mod with the direct requirements. Go resolves the rest, and go.sum pins them."""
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
    """Return a digest of all inputs of a module's build."""
    content = hashlib.sha256()
    content.update(go_mod(module).encode())
    content.update("\0".join(build_command(module, "go")).encode())
    for path in sorted(filter(Path.is_file, module.source.rglob("*"))):
        content.update(bytes(path.relative_to(module.source)) + b"\0" + path.read_bytes() + b"\0")
    return content.hexdigest()[:16]


def new_enough(version_line: str) -> bool:
    """Return whether the output of ``go version`` shows at least ``MIN_GO_VERSION``."""
    for word in version_line.split():
        if word.startswith("go1."):
            numbers = word[2:].split(".")
            digits = "".join(letter for letter in numbers[1] if letter.isdigit())
            return (int(numbers[0]), int(digits or 0)) >= GO_NEEDED
    return False


def text_digest(parts: list[str]) -> str:
    """Return a short digest of several strings."""
    return hashlib.sha256("\0".join(parts).encode()).hexdigest()[:16]
