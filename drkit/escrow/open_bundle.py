"""Decryption of an escrow bundle into memory or a directory."""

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
from drkit.config.sections import DnsName, Secret
from drkit.escrow import bundle, paper_copy
from drkit.escrow.bundle import CONFIG, Bundle, Identity, fingerprint_items
from drkit.escrow.collect_keys import collect_local_key_material
from drkit.escrow.export_bundle import ExportRecord, keep_bundle, last_export, needed_to_restore

_MAX_BUNDLE_BYTES = 32 * 1024 * 1024


class OpenedBundle(Value):
    """The files that were written, and the commands that their configuration ``runs``."""

    directory: Path
    files: list[str]
    created: Timestamp
    runs: tuple[str, ...]


def open_escrow(file: Path, identity: Identity, directory: Path) -> OpenedBundle:
    """Decrypt a bundle into a new directory."""
    escrow = decrypt_bundle(file, identity)
    commands = configured_commands(escrow)
    extract_files(escrow.files, directory)
    record_extracted(escrow, file, directory)
    return OpenedBundle(directory=directory, files=sorted(escrow.files), created=escrow.manifest.created, runs=commands)


def record_opened(escrow: Bundle) -> None:
    """Record that a private key has opened a bundle, if that is the last export or its paper copy."""
    manifest = escrow.manifest
    with suppress(DrkitError, OSError):  # the record is only for drkit status
        record = last_export(manifest.cluster)
        last = record.read()
        if last and last.created == manifest.created and manifest.fingerprints.items() <= last.items.items():
            record.write(last.replace(opened=SystemClock().now()))


def record_extracted(escrow: Bundle, file: Path, directory: Path) -> None:
    """On a machine without an export of its own, record the bundle that is now in ``directory`` as the last one."""
    record_opened(escrow)
    manifest = escrow.manifest
    with suppress(DrkitError, OSError):  # the record is only for drkit status
        record = last_export(manifest.cluster)
        if record.read() is None and file.is_file():
            # The fingerprint of a configuration covers its paths, which have changed.
            opened = loader.load_config(directory / CONFIG)
            keep_bundle(opened, read_encrypted_bundle(file).decode(errors="replace"))
            local = collect_local_key_material(opened, escrow.config)
            config = fingerprint_items(manifest.cluster, (item for item in local.items if item.name == CONFIG))
            record.write(
                ExportRecord(
                    created=manifest.created,
                    file=str(file.absolute()),
                    sha256=hashlib.sha256(read_encrypted_bundle(file)).hexdigest(),
                    items=manifest.fingerprints | config,
                    missing=needed_to_restore(manifest.missing),
                    opened=SystemClock().now(),
                )
            )


def read_encrypted_bundle(file: Path) -> bytes:
    """Read an encrypted bundle from a bundle file or from the transcribed lines of a paper copy.

    Raises:
        ConfigurationError: the file cannot be read.
        VerificationFailed: the file is not a bundle, or lines were misread.
    """
    try:
        with file.open("rb") as stream:
            text = stream.read(_MAX_BUNDLE_BYTES + 1)
    except OSError as error:
        raise ConfigurationError(f"bundle {file}: cannot be read: {error.strerror}") from error
    if len(text) > _MAX_BUNDLE_BYTES:
        raise VerificationFailed(f"{file} is larger than {_MAX_BUNDLE_BYTES} bytes, the limit for a bundle")
    if bundle.is_encrypted(text):
        return text
    plain = text.decode(errors="replace")
    if not paper_copy.is_paper_copy(plain):
        raise VerificationFailed(
            f"{file} is not an escrow bundle", "expected a file from drkit keys export, or the lines of a paper copy"
        )
    return paper_copy.decode_paper_lines(plain).encode()


def decrypt_bundle(file: Path, identity: Identity) -> Bundle:
    """Decrypt and unpack a bundle with an age identity or an SSH private key.

    Raises:
        WrongKey: the identity matches no recipient.
        VerificationFailed: the file is damaged or is not a bundle.
    """
    return bundle.unpack_bundle(bundle.decrypt(read_encrypted_bundle(file), identity))


@contextmanager
def load_config_in_memory(escrow: Bundle) -> Iterator[Config]:
    """Yield the bundle's configuration, with its files available in memory only.

    drkit, Borg and ssh open the files by paths under ``/proc``, which disappear with this process.

    Raises:
        VerificationFailed: a vault passphrase is not in the bundle.
    """
    with ExitStack() as stack:
        paths = {name: stack.enter_context(memory_file(content)) for name, content in escrow.files.items()}
        config = loader.parse_config(Path(CONFIG), escrow.config, lambda path: paths.get(str(path), path))
        # Bundles are not authenticated, so passphrase commands in them must not be run.
        bundled = set(paths.values())
        for name, vault in config.vaults.items():
            if vault.passphrase.file not in bundled:
                raise VerificationFailed(
                    f"vaults.{name}.passphrase is not in the bundle", "export a new bundle: drkit keys export"
                )
        yield config


def configured_commands(escrow: Bundle) -> tuple[str, ...]:
    """Return the commands that the bundle's configuration would run, each with its setting.

    A public key is enough to forge a bundle, so the user must review these commands.

    Raises:
        VerificationFailed: a passphrase is a command, whereas ``drkit keys export`` stores it as a file.
    """
    config = loader.parse_config(Path(CONFIG), escrow.config, lambda path: path)
    for vault, vault_config in config.vaults.items():
        if vault_config.passphrase.command is not None:
            raise VerificationFailed(
                f"vaults.{vault}.passphrase is a command, not a file in the bundle; nothing was written",
                "this bundle may be forged: use another copy. If it is yours and was exported incomplete,"
                " extract it by hand: age --decrypt -i IDENTITY BUNDLE | tar -xz",
            )
    lines = [
        f"{name}: {shlex.join(command) if isinstance(command, list) else command}"
        for name, command in _command_settings(config)
        if command
    ]
    # Every file, because the configuration can spell the kubeconfig's path in many ways.
    for name, content in escrow.files.items():
        lines += [f"{name}: {action}" for action in describe_local_actions(Path(name), content)]
    return tuple(lines)


def _command_settings(config: Config) -> Iterator[tuple[str, object]]:
    """Yield each setting that chooses a program to run: here, in a pod, on a new server or on a vault's host."""
    for reference in find_secret_references(config):
        if isinstance(reference.value, Secret):
            yield reference.name, reference.value.command
    for index, entry in enumerate(config.command_sources):
        for name, command in entry.commands or ():
            yield f"command_sources.{index}.commands.{name}", command
    for name, target in config.targets.items():
        yield from ((f"targets.{name}.dns", record.command) for record in target.dns if isinstance(record, DnsName))
        for key, value in target.k3s.model_dump(exclude_defaults=True).items():
            yield f"targets.{name}.k3s.{key}", value
    for name, vault in config.vaults.items():
        if not re.fullmatch(r"borg[-.\d]*", vault.remote_path or "borg"):
            yield f"vaults.{name}.remote_path", vault.remote_path
    if config.verify.bin_dirs:
        yield "verify.bin_dirs", [str(path) for path in config.verify.bin_dirs]
    programs = config.postgresql.model_dump(mode="json", include={"bin_dirs", "scratch_image"}, exclude_defaults=True)
    yield from ((f"postgresql.{key}", value) for key, value in programs.items())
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
    partial = directory.with_name(f".{directory.name}.partial")
    try:
        shutil.rmtree(partial, ignore_errors=True)  # left by a killed run
        partial.mkdir(mode=0o700, parents=True)
        for name, content in files.items():
            path = partial / name
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
                file.write(content)
                file.flush()
                os.fsync(file.fileno())
        partial.replace(directory)
        state.sync_directory(directory.parent)
    except OSError as error:
        raise ConfigurationError(f"--output {directory}: cannot be written: {error.strerror}") from error
    finally:
        shutil.rmtree(partial, ignore_errors=True)
