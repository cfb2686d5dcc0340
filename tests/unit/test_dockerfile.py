"""Static checks of the Dockerfile."""

from __future__ import annotations

import re
import tomllib

from tests.support import ROOT
from tests.support.chart import USER

DOCKERFILE = (ROOT / "Dockerfile").read_text(encoding="utf-8")
INSTRUCTIONS = re.sub(r"\\\n\s*", "", re.sub(r"(?m)^#.*\n", "", DOCKERFILE)).splitlines()
COPIED = {
    "drkit",
    "chaos",
    "runbooks",
    "CHANGELOG.md",
    "LICENSE",
    "README.md",
    "pyproject.toml",
    "requirements.lock",
}


def _arguments_of(instruction: str) -> list[str]:
    return [line.removeprefix(f"{instruction} ") for line in INSTRUCTIONS if line.startswith(f"{instruction} ")]


def test_only_listed_files_enter_the_build() -> None:
    """An allowlist keeps keys out of the image."""
    sources = {
        word.removeprefix("./")
        for arguments in _arguments_of("COPY")
        if not arguments.startswith("--from=")
        for word in arguments.split()[:-1]
    }
    assert {source.partition("/")[0] for source in sources} == COPIED
    assert not _arguments_of("ADD")
    ignored = (ROOT / ".dockerignore").read_text(encoding="utf-8").split("\n")
    rules = [line for line in ignored if line and not line.startswith("#")]
    assert rules[0] == "**"
    assert {line[1:].removesuffix("/**") for line in rules if line.startswith("!")} == COPIED


def test_packages_from_the_index_require_hashes() -> None:
    calls = re.findall(r"pip install [^&\n]*", "\n".join(_arguments_of("RUN")))
    assert len(calls) == 2
    assert all("--require-hashes" in call or "--no-index" in call for call in calls)
    for name in ("requirements.lock", "requirements-build.lock"):
        lock = (ROOT / name).read_text(encoding="utf-8")
        pinned = re.findall(r"(?m)^[a-z0-9][\w.-]*(?:\[[\w,]+\])?==", lock)
        assert pinned
        assert len(re.findall(r"(?m)^[a-z0-9].*\\\n    --hash=sha256:", lock)) == len(pinned)


def test_build_dependencies_are_locked() -> None:
    requirements = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["dependency-groups"]["build"]
    lock = (ROOT / "requirements-build.lock").read_text(encoding="utf-8")
    for requirement in requirements:
        name = re.split(r"[\[><=]", requirement)[0]
        assert re.search(rf"(?mi)^{name}==", lock)


def test_only_the_builder_has_the_platform_of_the_building_machine() -> None:
    stages = [arguments.split()[-1] for arguments in _arguments_of("FROM") if "--platform" in arguments]
    assert stages == ["builder"]


def test_image_runs_as_the_unprivileged_pod_user() -> None:
    """OpenSSH does not start unless the user has a passwd entry."""
    assert _arguments_of("USER") == [f"{USER}:{USER}"]
    assert any(f"useradd --uid {USER} " in arguments for arguments in _arguments_of("RUN"))
    assert _arguments_of("HEALTHCHECK") == ["NONE"]


def test_directories_included_in_the_wheel_are_copied() -> None:
    built = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["tool"]["hatch"]["build"]
    assert set(built["targets"]["wheel"]["force-include"]) <= COPIED
