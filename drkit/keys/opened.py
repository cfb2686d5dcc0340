"""Decryption of an escrow bundle into memory or a directory, and the check that it opens the vaults."""

from __future__ import annotations

import os
import shlex
import shutil
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from drkit import state
from drkit.config import load
from drkit.config.model import DnsName, Secret
from drkit.errors import ConfigurationError, TargetNotEmpty, VerificationFailed
from drkit.keys import age, bundle, paper
from drkit.keys.bundle import CONFIG
from drkit.keys.places import places

if TYPE_CHECKING:
    from collections.abc import Iterator

    from drkit.config.model import Config
    from drkit.keys.bundle import Bundle

_LARGEST_BYTES = 32 * 1024 * 1024


def read(file: Path) -> bytes:
    """Read an encrypted bundle from a bundle file or from the transcribed lines of a paper copy.

    Raises:
        ConfigurationError: the file cannot be read.
        VerificationFailed: the file is not a bundle, or lines were misread.
    """
    try:
        with file.open("rb") as stream:
            text = stream.read(_LARGEST_BYTES + 1)
    except OSError as error:
        raise ConfigurationError(f"--bundle {file}: cannot be read: {error.strerror}") from error
    if len(text) > _LARGEST_BYTES:
        raise VerificationFailed(f"{file} is larger than {_LARGEST_BYTES} bytes, the limit for a bundle")
    if age.is_encrypted(text):
        return text
    plain = text.decode(errors="replace")
    if not paper.is_paper(plain):
        raise VerificationFailed(
            f"{file} is not an escrow bundle", "expected a file from drkit keys export, or the lines of a paper copy"
        )
    return paper.read(plain).encode()


def decrypted(file: Path, identity: Path) -> Bundle:
    """Decrypt and unpack a bundle with an age identity or an SSH private key.

    Raises:
        WrongKey: the identity matches no recipient.
        VerificationFailed: the file is damaged or is not a bundle.
    """
    return bundle.unpack(age.decrypt(read(file), identity))


@contextmanager
def in_memory(opened: Bundle) -> Iterator[Config]:
    """Yield the bundle's configuration, with its files available in memory only.

    drkit, Borg and ssh open the files by paths under ``/proc``, which disappear with this process.

    Raises:
        VerificationFailed: a vault passphrase is not in the bundle.
    """
    with ExitStack() as stack:
        paths = {name: _in_memory(stack, content) for name, content in opened.files.items()}
        config = load.parse(Path(CONFIG), opened.config, lambda path: paths.get(str(path), path))
        # Bundles are not authenticated, so passphrase commands in them must not be run.
        bundled = set(paths.values())
        for name, vault in config.vaults.items():
            _see_inside(f"vaults.{name}.passphrase", vault.passphrase, bundled)
        yield config


def _in_memory(stack: ExitStack, content: bytes) -> Path:
    handle = os.memfd_create("drkit-escrow", os.MFD_CLOEXEC)
    stack.callback(os.close, handle)
    os.fchmod(handle, 0o600)  # ssh refuses keys that other users can read
    written = 0
    while written < len(content):
        written += os.write(handle, content[written:])
    return Path(f"/proc/{os.getpid()}/fd/{handle}")


def _see_inside(name: str, secret: Secret, inside: set[Path]) -> None:
    if secret.file not in inside:
        raise VerificationFailed(f"{name} is not in the bundle", "export a new bundle: drkit keys export")


def programs(opened: Bundle) -> tuple[str, ...]:
    """Return the commands that the bundle's configuration would run, each with its setting.

    A public key is enough to forge a bundle, so the user must review these commands.

    Raises:
        VerificationFailed: a passphrase is a command, whereas ``drkit keys export`` stores it as a file.
    """
    config = load.parse(Path(CONFIG), opened.config, lambda path: path)
    for vault, vault_config in config.vaults.items():
        if vault_config.passphrase.command is not None:
            raise VerificationFailed(
                f"vaults.{vault}.passphrase is a command, not a file in the bundle; nothing was written",
                "this bundle may be forged: use another copy. If it is yours and was exported incomplete,"
                " extract it by hand: age --decrypt -i IDENTITY BUNDLE | tar -xz",
            )
    commands = [(reference.name, reference.value.command) for reference in places(config) if isinstance(reference.value, Secret)]
    commands += [
        (f"clusters.{target}.dns", record.command)
        for target, settings in config.clusters.items()
        for record in settings.dns
        if isinstance(record, DnsName)
    ]
    return tuple(f"{name}: {shlex.join(command)}" for name, command in commands if command is not None)


def write_out(opened: Bundle, directory: Path) -> None:
    """Atomically write the decrypted files into a directory that only its owner can access.

    Raises:
        TargetNotEmpty: the directory is not empty.
        ConfigurationError: the directory cannot be written.
    """
    directory = directory.absolute()
    if directory.exists() and any(directory.iterdir()):
        raise TargetNotEmpty(f"{directory} is not empty; nothing was written", "choose a new directory")
    partial = directory.with_name(f".{directory.name}.partial")
    try:
        shutil.rmtree(partial, ignore_errors=True)  # left by a killed run
        partial.mkdir(mode=0o700, parents=True)
        for name, content in opened.files.items():
            path = partial / name
            path.parent.mkdir(mode=0o700, exist_ok=True)
            with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
                file.write(content)
                file.flush()
                os.fsync(file.fileno())
        partial.replace(directory)
        state.sync_directory(directory.parent)
    except OSError as error:
        raise ConfigurationError(f"--into {directory}: cannot be written: {error.strerror}") from error
    finally:
        shutil.rmtree(partial, ignore_errors=True)
