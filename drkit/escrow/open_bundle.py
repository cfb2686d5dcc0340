"""Decryption of an escrow bundle into memory or a directory.

A bundle has ``drkit.yaml`` and all keys, and its private key is called the *identity*. ``drkit keys check`` decrypts it
into memory. ``drkit keys open`` and ``drkit restore --escrow`` write it to a directory.

A bundle is encrypted to a public key, but not signed. So an attacker can forge one whose configuration runs commands.
"""

from __future__ import annotations

import hashlib
import os
import re
import shlex
import shutil
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from drkit.cluster.kube.kubeconfig import describe_local_actions
from drkit.common import state
from drkit.common.clock import SystemClock
from drkit.common.errors import ConfigurationError, DrkitError, TargetNotEmpty, VerificationFailed
from drkit.common.streams import memory_file
from drkit.common.values import Timestamp, Value
from drkit.config import loader
from drkit.config.model import Config
from drkit.config.references import find_secret_references
from drkit.config.sections import Secret
from drkit.escrow import bundle, printout
from drkit.escrow.bundle import CONFIG, Bundle, Identity, fingerprint_items
from drkit.escrow.collect_keys import collect_local_key_material
from drkit.escrow.export_bundle import ExportRecord, keep_bundle, last_export, needed_to_restore

_MAX_BUNDLE_BYTES = 32 * 1024 * 1024
_USUAL_BORG_PROGRAM = re.compile(r"borg[-.\d]*")
"""Such as ``borg`` or ``borg-1.4``."""


class OpenedBundle(Value):
    """A bundle that was extracted into a directory."""

    directory: Path
    files: list[str]
    """Paths relative to ``directory``."""
    created: Timestamp
    runs: tuple[str, ...]
    """The commands in its configuration, which the user must review."""


def open_escrow(file: Path, identity: Identity, directory: Path) -> OpenedBundle:
    """Decrypt a bundle into a new or empty directory. No command in the bundle is run.

    Raises:
        DrkitError: as ``decrypt_bundle``, ``configured_commands`` and ``extract_files`` do.
    """
    escrow = decrypt_bundle(file, identity)
    commands = configured_commands(escrow)  # may refuse the bundle, so it comes before any write

    extract_files(escrow.files, directory)
    record_extracted(escrow, file, directory)

    return OpenedBundle(directory=directory, files=sorted(escrow.files), created=escrow.manifest.created, runs=commands)


def decrypt_bundle(file: Path, identity: Identity) -> Bundle:
    """Decrypt and unpack a bundle in memory, with an age identity or an SSH private key.

    Raises:
        ConfigurationError: the file cannot be read, or the identity has no usable key.
        WrongKey: the identity matches no recipient.
        VerificationFailed: the file is damaged or is not a bundle.
    """
    encrypted = read_encrypted_bundle(file)
    packed = bundle.decrypt(encrypted, identity)
    return bundle.unpack_bundle(packed)


def read_encrypted_bundle(file: Path) -> bytes:
    """Read an encrypted bundle from a bundle file, or from the transcribed lines of a printed page.

    Raises:
        ConfigurationError: the file cannot be read.
        VerificationFailed: the file is not a bundle, or lines were misread.
    """
    try:
        with file.open("rb") as stream:
            content = stream.read(_MAX_BUNDLE_BYTES + 1)
    except OSError as error:
        raise ConfigurationError(f"bundle {file}: cannot be read: {error.strerror}") from error

    if len(content) > _MAX_BUNDLE_BYTES:
        raise VerificationFailed(f"{file} is larger than {_MAX_BUNDLE_BYTES} bytes, the limit for a bundle")
    if bundle.is_encrypted(content):
        return content

    transcript = content.decode(errors="replace")
    if not printout.is_printout(transcript):
        raise VerificationFailed(
            f"{file} is not an escrow bundle", "expected a file from drkit keys export, or the lines of a printout"
        )
    return printout.decode_paper_lines(transcript).encode()


@contextmanager
def load_config_in_memory(escrow: Bundle) -> Iterator[Config]:
    """Yield the bundle's configuration, with its files available in memory only.

    drkit, Borg and ssh open the files by paths under ``/proc``, which disappear with this process.

    Raises:
        VerificationFailed: a vault passphrase is not in the bundle.
    """
    with ExitStack() as stack:
        in_memory = {name: stack.enter_context(memory_file(content)) for name, content in escrow.files.items()}
        config = loader.parse_config(Path(CONFIG), escrow.config, resolve=lambda path: in_memory.get(str(path), path))

        # Bundles are not authenticated, so passphrase commands in them must not be run.
        bundled_files = set(in_memory.values())
        for name, vault in config.vaults.items():
            if vault.passphrase.file not in bundled_files:
                raise VerificationFailed(
                    f"vaults.{name}.passphrase is not in the bundle", "export a new bundle: drkit keys export"
                )

        yield config


def configured_commands(escrow: Bundle) -> tuple[str, ...]:
    """Return the commands that the bundle's configuration would run, each as ``SETTING: COMMAND``.

    A public key is enough to forge a bundle, so the user must review these commands.

    Raises:
        VerificationFailed: a passphrase is a command, whereas ``drkit keys export`` stores it as a file.
    """
    config = loader.parse_config(Path(CONFIG), escrow.config, resolve=lambda path: path)
    for vault_name, vault in config.vaults.items():
        if vault.passphrase.command is not None:
            raise VerificationFailed(
                f"vaults.{vault_name}.passphrase is a command, not a file in the bundle; nothing was written",
                "this bundle may be forged: use another one. If it is yours and was exported incomplete,"
                " extract it by hand: age --decrypt -i IDENTITY BUNDLE | tar -xz",
            )

    lines = []
    for setting, command in (*_command_settings(config), *_program_settings(config)):
        if command:
            shown = shlex.join(command) if isinstance(command, list) else command
            lines.append(f"{setting}: {shown}")

    # Every file is examined as a kubeconfig, because the configuration can spell the kubeconfig's path in many ways.
    for name, content in escrow.files.items():
        for action in describe_local_actions(Path(name), content):
            lines.append(f"{name}: {action}")

    return tuple(lines)


def _command_settings(config: Config) -> Iterator[tuple[str, object]]:
    """Yield the name and value of each setting that can run a command: here, in a pod, or on a new machine."""
    for reference in find_secret_references(config):
        if isinstance(reference.value, Secret):
            yield reference.name, reference.value.command

    for index, entry in enumerate(config.command_sources):
        for name, command in entry.commands or ():
            yield f"command_sources.{index}.commands.{name}", command

    for name, target in config.targets.items():
        if target.host_setup:
            yield f"targets.{name}.host_setup", target.host_setup.file or target.host_setup.env
        yield f"targets.{name}.dns_command", target.dns_command
        for key, value in target.k3s.model_dump(exclude_defaults=True).items():
            yield f"targets.{name}.k3s.{key}", value


def _program_settings(config: Config) -> Iterator[tuple[str, object]]:
    """Yield the name and value of each setting that chooses the programs of Borg, PostgreSQL or k3s."""
    for name, vault in config.vaults.items():
        if vault.remote_path and not _USUAL_BORG_PROGRAM.fullmatch(vault.remote_path):
            yield f"vaults.{name}.remote_path", vault.remote_path

    if config.verify.bin_dirs:
        yield "verify.bin_dirs", [str(path) for path in config.verify.bin_dirs]

    programs = config.postgresql.model_dump(mode="json", include={"bin_dirs", "scratch_image"}, exclude_defaults=True)
    for key, value in programs.items():
        yield f"postgresql.{key}", value

    yield "drills.k3s_binary", config.drills.k3s_binary


def extract_files(files: Mapping[str, bytes], directory: Path) -> None:
    """Atomically write the decrypted files into a directory that only its owner can access.

    Raises:
        TargetNotEmpty: the directory is not empty.
        ConfigurationError: the directory cannot be written.
    """
    directory = directory.absolute()
    if directory.exists() and any(directory.iterdir()):
        raise TargetNotEmpty(f"{directory} is not empty; nothing was written", "choose a new directory")

    staging = directory.with_name(f".{directory.name}.partial")
    try:
        shutil.rmtree(staging, ignore_errors=True)  # a killed run may have left it
        staging.mkdir(mode=0o700, parents=True)
        for name, content in files.items():
            _write_private_file(staging / name, content)

        staging.replace(directory)
        state.sync_directory(directory.parent)
    except OSError as error:
        raise ConfigurationError(f"--output {directory}: cannot be written: {error.strerror}") from error
    finally:
        shutil.rmtree(staging, ignore_errors=True)


def _write_private_file(path: Path, content: bytes) -> None:
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)

    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    with os.fdopen(descriptor, "wb") as file:
        file.write(content)
        file.flush()
        os.fsync(file.fileno())


def record_opened(escrow: Bundle) -> None:
    """Record that a private key has opened a bundle, if that is the last export from this machine."""
    manifest = escrow.manifest
    with suppress(DrkitError, OSError):  # the record is only for drkit status
        record_file = last_export(manifest.cluster)
        last = record_file.read()
        if last is None:
            return

        # A subset is enough, because a printed bundle may have only the essential items.
        has_exported_items = manifest.fingerprints.items() <= last.items.items()
        if last.created == manifest.created and has_exported_items:
            record_file.write(last.replace(opened=SystemClock().now()))


def record_extracted(escrow: Bundle, file: Path, directory: Path) -> None:
    """Record that the bundle in ``file`` was opened into ``directory``.

    On a machine without an export of its own, it becomes the last export.
    """
    record_opened(escrow)

    with suppress(DrkitError, OSError):  # the record is only for drkit status
        has_own_export = last_export(escrow.manifest.cluster).read() is not None
        if not has_own_export and file.is_file():  # a pipe cannot be read again
            _record_as_last_export(escrow, file, directory)


def _record_as_last_export(escrow: Bundle, file: Path, directory: Path) -> None:
    manifest = escrow.manifest
    config = loader.load_config(directory / CONFIG)

    encrypted = read_encrypted_bundle(file)
    keep_bundle(config, encrypted.decode(errors="replace"))

    # The fingerprint of a configuration covers its paths. These have changed, so it is computed again.
    material = collect_local_key_material(config, escrow.config)
    config_items = [item for item in material.items if item.name == CONFIG]
    fingerprints = manifest.fingerprints | fingerprint_items(manifest.cluster, config_items)

    record = ExportRecord(
        created=manifest.created,
        file=str(file.absolute()),
        sha256=hashlib.sha256(encrypted).hexdigest(),
        items=fingerprints,
        missing=needed_to_restore(manifest.missing),
        opened=SystemClock().now(),
    )
    last_export(manifest.cluster).write(record)
