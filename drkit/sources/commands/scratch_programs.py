"""Find the programs that can test a dump, and confine them: installed ones in the sandbox, else the source's image."""

from __future__ import annotations

import os
import pwd
import re
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import IO, Self

from drkit.common import process
from drkit.common.errors import PreflightFailed
from drkit.common.progress import Reporter
from drkit.common.sandbox import docker_client
from drkit.common.sandbox.command import Sandbox, find_sandbox
from drkit.common.sandbox.scratch_space import ROOM_HINT, can_enter
from drkit.config.model import Config
from drkit.sources.commands.details import CommandDetails
from drkit.sources.commands.presets import SERVERS

_SYSTEM_DIRECTORIES = ("/usr/bin", "/usr/sbin", "/usr/local/bin")
_PARTS = ("bin", "sbin", "scripts", "lib", "lib64", "share")
"""The directories of an installation. Their parent may be a home directory."""
_HARDWARE = tuple(map(Path, ("/proc/cpuinfo", "/proc/meminfo", "/sys/devices/system/cpu")))
_VERSION_SECONDS = 60.0
_COPY_SECONDS = 600.0
# The container ends when its stdin closes, which the kernel does however drkit exits.
_UNTIL_EOF = 'exec 3<&0; "$@" </dev/null 3<&- & job=$!; (cat <&3; kill -9 "$job") >/dev/null 2>&1 & wait "$job"'


@dataclass(frozen=True, kw_only=True)
class ScratchCommand:
    """A command, and the two directories that it sees. With ``connects``, ``read`` has the server's socket."""

    argv: Sequence[str]
    write: Path
    read: Path
    connects: bool = False


@dataclass(frozen=True)
class InstalledPrograms:
    """Installations on this machine, such as ``/usr``."""

    prefixes: Sequence[Path]
    sandbox: Sandbox

    @property
    def user(self) -> str | None:
        return self.sandbox.user

    def prepare(self, root: Path, dump: Path) -> Self:
        """Give the dump to the sandbox's user, and copy what it cannot reach, such as programs under ``/root``."""
        if self.user is None:
            return self
        for path in (dump, dump.parent):
            os.chown(path, pwd.getpwnam(self.user).pw_uid, -1)
        prefixes = [
            prefix
            if can_enter(self.user, prefix)
            else _copy_installation(prefix, root / f"programs-{index}", self.user)
            for index, prefix in enumerate(self.prefixes)
        ]
        return replace(self, prefixes=prefixes)

    @contextmanager
    def start(
        self, command: ScratchCommand, stdout: int | IO[bytes], log: IO[bytes]
    ) -> Iterator[subprocess.Popen[bytes]]:
        """Run a command until the block ends."""
        read = [command.read, *_HARDWARE, *(prefix / part for prefix in self.prefixes for part in _PARTS)]
        confined = self.sandbox.prefix(
            read=read, write=[command.write], socket=command.read if command.connects else None
        )
        variables = {**_environment(self.prefixes), "TMPDIR": command.write, "HOME": command.write}
        argv = [*confined, "/usr/bin/env", *(f"{name}={value}" for name, value in variables.items()), *command.argv]
        running = process.spawn(argv, stdout=stdout, stderr=log, name="sandbox")
        try:
            yield running
        finally:
            process.stop(running)


@dataclass(frozen=True)
class ImagePrograms:
    """The image of the source's own container, which is as untrusted as the dump."""

    image: str
    user: None = None

    def prepare(self, root: Path, dump: Path) -> Self:
        """Open the contents of the private workspace, because the engine may map the container's user to any UID."""
        docker_client.remove_orphaned_containers(docker_client.docker_cli(os.environ), root.parent)
        for path in (dump, *filter(Path.is_dir, root.iterdir())):
            path.chmod(0o777)
        return self

    @contextmanager
    def start(
        self, command: ScratchCommand, stdout: int | IO[bytes], log: IO[bytes]
    ) -> Iterator[subprocess.Popen[bytes]]:
        """Run a command in a container of its own until the block ends."""
        docker = docker_client.docker_cli(os.environ)
        name = f"{command.write.parent.name}.{command.write.name}"
        options = docker_client.run_options(name, "65534:65534", write=command.write, read=command.read)
        variables = [f"--env={variable}={docker_client.VOLUME}" for variable in ("TMPDIR", "HOME")]
        argv = [*docker.command, *options, *variables, self.image, "-c", _UNTIL_EOF, "drkit", *command.argv]
        running = process.spawn(argv, stdin=subprocess.PIPE, stdout=stdout, stderr=log)
        try:
            yield running
        finally:
            docker_client.stop_container(docker, name, running)


ScratchPrograms = InstalledPrograms | ImagePrograms


def program_directories(config: Config) -> list[Path]:
    """Return the configured directories with servers and clients."""
    return [*config.verify.bin_dirs, *config.postgresql.bin_dirs]


def find_programs(details: CommandDetails, bin_dirs: Sequence[Path], reporter: Reporter | None) -> ScratchPrograms:
    """Return programs of the source's release series. Without a reporter, no image is pulled.

    Raises:
        PreflightFailed: there are none. The hint says how to get them.
    """
    try:
        return InstalledPrograms(_find_installations(details, bin_dirs), find_sandbox())
    except PreflightFailed as missing:
        if not (re.fullmatch(r"\w[\w./:@-]*", details.image) and docker_client.engine_version()):
            raise
        try:
            if reporter is not None:
                docker_client.pull_image(details.image, reporter)
        except PreflightFailed as error:
            raise PreflightFailed(f"{missing.message}, and {error.message}", missing.hint) from error
    return ImagePrograms(details.image)


def _find_installations(details: CommandDetails, bin_dirs: Sequence[Path]) -> list[Path]:
    directories = [
        *bin_dirs,
        *(Path(entry) for entry in (*os.get_exec_path(), *_SYSTEM_DIRECTORIES) if entry[:1] == "/"),
        *Path("/usr/lib/postgresql").glob("*/bin"),
        *Path("/usr").glob("pgsql-*/bin"),
    ]
    directories += [directory.parent / "sbin" for directory in directories]
    if details.settings.path:  # every version of SQLite reads every file
        system = [*bin_dirs, *map(Path, _SYSTEM_DIRECTORIES)]
        for program in (
            *_find_all("sqlite3", system),
            *_find_all("python3", system),
            *_find_all("sqlite3", directories),
        ):
            return [program.parents[1]]
        raise PreflightFailed("sqlite3 is not installed on this machine", "install sqlite3")
    if details.server not in SERVERS:
        raise PreflightFailed("the backup does not record the version of its server", "drkit backup")
    server = SERVERS[details.server]
    wanted = f"{details.server} {details.series}"
    setting = ", and add DIR/bin to verify.bin_dirs in drkit.yaml" if "DIR" in server.installation else ""
    installation = server.installation.format(series=details.series)
    hint = f"{installation}{setting}; or start a Docker engine that can pull the source's image"
    candidates = _find_all(details.server, directories)
    programs = [next((path for path in candidates if _describe_version(path) == wanted), None)]
    near = [path.parents[1] / "bin" for path in programs if path]
    programs += [next(iter(_find_all(name, [*near, *directories])), None) for name in server.clients]
    for name, path in zip((wanted, *server.clients), programs, strict=True):
        if path is None:
            raise PreflightFailed(f"{name} is not installed on this machine", hint)
    prefixes = list(dict.fromkeys(path.parents[1] for path in programs if path))
    if missing := _missing_extensions(details, prefixes[0]):
        raise PreflightFailed(f"{wanted} on this machine does not have the extensions {', '.join(missing)}", hint)
    return prefixes


def _missing_extensions(details: CommandDetails, prefix: Path) -> list[str]:
    needed = {text.removeprefix("extension=") for text in details.server_arguments if text.startswith("extension=")}
    shares = (prefix / "share", prefix / "share/postgresql", prefix / "../../../share/postgresql" / prefix.name)
    return sorted(needed - {file.stem for share in shares for file in share.glob("extension/*.control")})


def _find_all(name: str, directories: Sequence[Path]) -> list[Path]:
    """Return each installation's program. A link to another name stays, because Redis acts on the name."""
    paths = (Path(found) for directory in directories if (found := shutil.which(name, path=directory)))
    return list(dict.fromkeys(path.resolve().with_name(name) for path in paths))


def _describe_version(program: Path) -> str:
    """Return the name and the series of a server, such as ``mysqld 8.4``, or nothing if it does not run."""
    env = _environment([program.parents[1]])
    try:
        output = process.run([str(program), "--version"], deadline=_VERSION_SECONDS, env=env).stdout
    except (process.DeadlineExceeded, OSError):
        return ""
    name = "valkey-server" if output.startswith(b"Valkey") else program.name
    series = re.search(rb" (?:Ver |v=?)(\d+\.\d+)", output) or re.search(rb"\(PostgreSQL\) (\d+)", output)
    return f"{name} {series[1].decode()}" if series else ""


def _environment(prefixes: Sequence[Path]) -> dict[str, str]:
    """Return the search paths. Debian's packages need the second one if they were only unpacked."""
    programs = [str(prefix / part) for prefix in prefixes for part in ("bin", "sbin", "scripts")]
    libraries = [str(path) for prefix in prefixes for path in prefix.glob("lib/*-linux-gnu")]
    return {"PATH": ":".join([*programs, "/usr/bin", "/bin"]), "LD_LIBRARY_PATH": ":".join(libraries)}


def _copy_installation(prefix: Path, copy: Path, user: str) -> Path:
    copy.mkdir()
    os.chown(copy, -1, pwd.getpwnam(user).pw_gid)
    copy.chmod(0o750)
    parts = [str(prefix / part) for part in _PARTS if (prefix / part).exists()]
    result = process.run(["cp", "--archive", "--link", *parts, str(copy)], deadline=_COPY_SECONDS)
    if result.status != 0:  # another file system
        result = process.run(["cp", "--archive", "--remove-destination", *parts, str(copy)], deadline=_COPY_SECONDS)
    if result.status != 0:
        raise PreflightFailed(f"cannot copy {prefix} for the sandbox: {process.tail(result.stderr)}", ROOM_HINT)
    return copy
