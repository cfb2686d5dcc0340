"""Borg's command line: its arguments and environment, and the translation of its failures into drkit errors.

The exit codes are those of ``BORG_EXIT_CODES=modern`` (Borg 1.4, "Return codes"): 0 success, 1 to 99 errors, 100 to 127
warnings. Messages from ssh appear in Borg's log as ``Remote: …``.

Nothing here starts a process. ``borg.py`` does, through the *guard*: a wrapper around Borg that checks the repository's
id, and has exit codes of its own for its refusals. The lists of arguments do not include the program's name.
"""

from __future__ import annotations

import hashlib
import json
import re
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field, replace
from enum import Enum, auto
from pathlib import Path
from urllib.parse import urlsplit

from drkit.cluster import host_keys
from drkit.common import errors
from drkit.common.process import tail
from drkit.config.sections import VaultSsh
from drkit.vault.borg_internals import guard

CONNECT_SECONDS = 15
ALIVE_SECONDS = 15
ALIVE_COUNT = 4
EXIT_SECONDS = 600.0
"""How long Borg may take to exit after its output has ended, for example to save its cache."""
MAX_ARCHIVES_PER_CALL = 400
"""Keeps the command line well below the kernel's limit."""

WARNING_STATUSES = range(100, 128)
GENERIC_ERROR_STATUS = 2
LOCKED_STATUSES = frozenset({70, 71, 73})
DAMAGE_HINT = "copy the vault to a safe place, then: drkit restore runbook verification-failed"
UNSUPPORTED_BORG_HINT = "install the version of borgbackup that drkit's requirements.lock names, or upgrade drkit"

_SHA256_FLAGS = frozenset({"sha_ni", "sha2"})
"""The flags in ``/proc/cpuinfo`` of processors with instructions for SHA-256, on x86 and on Arm."""

_LOOPBACK = re.compile(r"localhost|127(\.\d+){3}|::1")
_LOCAL_DISK_FULL = re.compile(r"(No space left on device|Errno 28\]?)[^\n]*'[^'\n]*/drkit/borg/")
"""A failed write to Borg's local cache, which does not mean that the vault is full."""
_NO_SPACE = re.compile(r"^(?!Remote:).*(No space left on device|Errno 28|Disk quota exceeded)", re.MULTILINE)
"""A line about a full disk that does not come from ssh."""
_CRASH_REPORT = re.compile(
    r"""^(
        Traceback[ ]\( | During[ ]handling[ ] | The[ ]above[ ]exception[ ]  # the headings of a traceback
        | [ ]{2}                                                            # its indented lines
        | (Borg[ ]server:[ ])? (Platform|Linux|Borg|PID|sys\.argv|SSH_\w+):
    ).*""",
    re.MULTILINE | re.VERBOSE,
)
"""The stack and system information that Borg prints around the reason for an error."""
_CHECK_DETAIL = re.compile(r"(Remote: )?(ID: |Starting |[Ff]inished |(committed|rebuilt) index: )")
"""Progress messages and chunk ids, which would push the findings of ``borg check`` out of the tail."""
_FREED = re.compile(r"compaction freed about (?P<number>-?\d{1,4}(\.\d+)?) (?P<unit>[kMGT]?B) ")
_BYTES_BY_UNIT = {"B": 1, "kB": 10**3, "MB": 10**6, "GB": 10**9, "TB": 10**12}


def vault_identity(url: str) -> str:
    """Return a short, stable hash of a repository URL; see ``Vault.identity``."""
    return hashlib.sha256(url.encode()).hexdigest()[:16]


class Purpose(Enum):
    """What a process opens a vault for. A restore and the WAL archiver have connections that are kept for them."""

    ROUTINE = auto()
    WAL = auto()
    RESTORE = auto()


@dataclass(frozen=True)
class Repository:
    """The address and connection settings of a Borg repository.

    Attributes:
        url: ``ssh://…`` or a local path.
        remote_path: the name of Borg's program on the vault's machine; None for ``borg``.
        compression: as for Borg's option, such as ``zstd,3``.
        lock_wait: the seconds for which Borg waits for the repository's lock.
        key_file: Borg's key, if the repository does not hold it.
        is_public: whether the repository may be unencrypted, because its content has its own encryption.
    """

    url: str
    ssh: VaultSsh
    remote_path: str | None
    compression: str
    lock_wait: float
    purpose: Purpose = Purpose.ROUTINE
    _: KW_ONLY
    key_file: Path | None = None
    is_public: bool = False

    def beside(self, url: str) -> Repository:
        """Return the settings of another repository on the same storage. It holds its own key."""
        return replace(self, url=url, key_file=None)

    @property
    def variables(self) -> dict[str, str]:
        """What Borg needs in its environment for this repository."""
        variables = {}
        if self.key_file is not None:
            variables["BORG_KEY_FILE"] = str(self.key_file)
        if self.is_public:
            variables["BORG_UNKNOWN_UNENCRYPTED_REPO_ACCESS_IS_OK"] = "yes"

        return variables

    @property
    def location(self) -> str:
        """The URL, escaped for Borg's command line."""
        return escape(self.url)

    @property
    def is_open_to_nodes(self) -> bool:
        """Whether another machine could log in to the same host, with a signature from a key that is only for this."""
        address = urlsplit(self.url)
        is_elsewhere = address.scheme == "ssh" and not _LOOPBACK.fullmatch(address.hostname or "")
        return is_elsewhere and bool(address.username) and self.ssh.key is not None and self.ssh.jump is None


def escape(text: str) -> str:
    """Escape braces, because Borg expands ``{now}`` and the like (``borg help placeholders``)."""
    return text.replace("{", "{{").replace("}", "}}")


def _common_options(repository: Repository) -> list[str]:
    whole_seconds = max(1, round(repository.lock_wait))
    common = ["--log-json", "--lock-wait", str(whole_seconds)]
    if repository.remote_path is not None:
        common += ["--remote-path", repository.remote_path]
    return common


def fastest_encryption(cpuinfo: str) -> str:
    """Return the faster of Borg's two equally strong modes for the processor that ``/proc/cpuinfo`` describes.

    Borg hashes all data twice. SHA-256 beats BLAKE2b only with instructions made for it (``borg help init``).
    """
    has_fast_sha256 = not _SHA256_FLAGS.isdisjoint(cpuinfo.split())
    return "repokey" if has_fast_sha256 else "repokey-blake2"


def create_repository(repository: Repository, encryption: str) -> list[str]:
    """Build ``borg init``. The key is stored in the repository, protected by the passphrase."""
    options = ["--encryption", encryption, "--make-parent-dirs"]
    return ["init", *_common_options(repository), *options, repository.location]


def set_additional_free_space(repository: Repository, size: int) -> list[str]:
    """Build ``borg config`` to reserve space for pruning. Works for local repositories only."""
    return ["config", *_common_options(repository), repository.location, "additional_free_space", str(size)]


def list_archives(repository: Repository) -> list[str]:
    """Build ``borg list``, which opens no archive. Checkpoints are included because they use space."""
    return ["list", *_common_options(repository), "--consider-checkpoints", "--json", repository.location]


def list_comments(repository: Repository, glob: str) -> list[str]:
    """Build ``borg list`` with comments, which opens every archive that matches."""
    options = ["--json", "--format", "{comment}", "--glob-archives", glob]
    return ["list", *_common_options(repository), *options, repository.location]


def create_archive(repository: Repository, name: str, *, file_name: str, command: Sequence[str]) -> list[str]:
    """Build ``borg create`` to store the output of ``command``, but only if it exits with 0."""
    options = ["--json", "--compression", repository.compression]
    options += ["--files-cache", "disabled"]  # it cannot help with a stream
    options += ["--stdin-name", file_name, "--content-from-command"]

    return ["create", *_common_options(repository), *options, _archive(repository, name), "--", *command]


def import_tar(repository: Repository, name: str) -> list[str]:
    """Build ``borg import-tar`` to store the files of a tar archive on stdin."""
    options = ["--json", "--compression", repository.compression]
    return ["import-tar", *_common_options(repository), *options, _archive(repository, name), "-"]


def extract(repository: Repository, name: str, path: str = "") -> list[str]:
    """Build ``borg extract`` to stdout, of all files or of one (``borg help patterns``, "path full-match")."""
    patterns = [f"pf:{path}"] if path else []
    return ["extract", *_common_options(repository), "--stdout", _archive(repository, name), *patterns]


def delete(repository: Repository, names: Sequence[str]) -> list[str]:
    """Build ``borg delete`` for the archives in this order."""
    first, *others = names
    return ["delete", *_common_options(repository), _archive(repository, first), *map(escape, others)]


def compact(repository: Repository) -> list[str]:
    """Build ``borg compact``, with the log that ``parse_freed_bytes`` needs."""
    return ["compact", *_common_options(repository), "--info", repository.location]


def parse_freed_bytes(stderr: str) -> int | None:
    """Return what the repository's side has counted while it removed data, to at least three digits.

    In append-only mode, Borg skips the compaction and this message, and still succeeds. The result is then None.
    """
    match = _FREED.search(read_log(stderr))
    if match is None:
        return None

    return max(round(float(match["number"]) * _BYTES_BY_UNIT[match["unit"]]), 0)


def destroy(repository: Repository) -> list[str]:
    """Build ``borg delete`` for the entire repository."""
    return ["delete", *_common_options(repository), guard.DESTROY_OPTION, repository.location]


def check(repository: Repository) -> list[str]:
    """Build ``borg check``, which reads all segments and archive metadata."""
    return ["check", *_common_options(repository), "--info", repository.location]


def change_passphrase(repository: Repository) -> list[str]:
    """Build ``borg key change-passphrase``, which replaces the encrypted key atomically."""
    return ["key", "change-passphrase", *_common_options(repository), repository.location]


def passcommand_environment(pipe: Path) -> dict[str, str]:
    """Return variables that make Borg read the old and new passphrase as two lines from a pipe.

    BORG_PASSCOMMAND takes precedence over BORG_PASSPHRASE_FD, which can be read only once, and BORG_NEW_PASSPHRASE
    would expose the secret. The shell reads byte by byte, leaving the second line for the second call. A missing line
    is an error, never an empty passphrase.
    """
    print_next_line = 'IFS= read -r line <"$0" && printf %s "$line"'
    return {"BORG_PASSCOMMAND": shlex.join(["sh", "-c", print_next_line, str(pipe)])}


def _archive(repository: Repository, name: str) -> str:
    return f"{repository.location}::{escape(name)}"


@dataclass(frozen=True)
class BorgPaths:
    """Borg's local base directory, and the cache and recorded id of one repository."""

    base: Path
    cache: Path
    id_file: Path | None
    """Where the guard records the repository's id. None for a volume's linked repository, whose id is not recorded."""
    temporary_security: Path | None = None
    """Replaces the usual ``security`` directory, for example to open a vault that Borg refuses as rolled back."""

    @property
    def security(self) -> Path:
        """The directory with each repository's newest known state and next free encryption counter (nonce)."""
        return self.temporary_security or self.base / ".config" / "borg" / "security"


SETTINGS = {
    "BORG_EXIT_CODES": "modern",
    # A rebuilt machine may use another path. That is safe, because descriptors record every archive id.
    "BORG_RELOCATED_REPO_ACCESS_IS_OK": "yes",
    "BORG_UNKNOWN_UNENCRYPTED_REPO_ACCESS_IS_OK": "no",
    "BORG_DELETE_I_KNOW_WHAT_I_AM_DOING": "no",
    # `drkit setup check` runs Borg's self-test; before each call it would cost a tenth of a second.
    "BORG_SELFTEST": "disabled",
    # By default, glibc returns each chunk's memory to the kernel; the page faults cost a fifth of Borg's time.
    "MALLOC_MMAP_THRESHOLD_": str(16 * 1024**2),
    "MALLOC_TRIM_THRESHOLD_": str(64 * 1024**2),
}
"""The variables that every Borg gets, on this machine and on the nodes."""


def environment(inherited: Mapping[str, str], shell: str, paths: BorgPaths, passphrase_fd: int) -> dict[str, str]:
    """Return Borg's environment. It contains no secret: the passphrase comes through a file descriptor.

    Borg's local files are kept separate from those of a Borg that the user runs by hand.
    """
    variables = {
        **inherited,
        **SETTINGS,
        "BORG_BASE_DIR": str(paths.base),
        "BORG_CACHE_DIR": str(paths.cache),
        "BORG_SECURITY_DIR": str(paths.security),
        "BORG_PASSPHRASE_FD": str(passphrase_fd),
        "BORG_RSH": shell,
    }

    if paths.id_file is not None:
        variables[guard.ID_FILE_VARIABLE] = str(paths.id_file)

    return variables


def remote_shell(ssh: VaultSsh) -> str:
    """Return a non-interactive SSH command with strict host key checking and an accelerated cipher."""
    options = [
        "BatchMode=yes",
        "StrictHostKeyChecking=yes",
        "UpdateHostKeys=no",
        f"ConnectTimeout={CONNECT_SECONDS}",
        f"ServerAliveInterval={ALIVE_SECONDS}",
        f"ServerAliveCountMax={ALIVE_COUNT}",
        # Borg compresses already. Prefer AES-GCM, the fastest of OpenSSH's default ciphers.
        "Compression=no",
        "Ciphers=^aes128-gcm@openssh.com",
        *host_keys.trust_options(ssh),
    ]

    argv = ["ssh"]
    for option in options:
        argv += ["-o", option]
    if ssh.jump is not None:
        argv += ["-J", ssh.jump]

    return shlex.join(argv)


@dataclass(frozen=True)
class _Rule:
    """One known failure of Borg. It is recognized by any of the exit statuses, or any of the patterns in the log.

    Attributes:
        message: continues the sentence "vault NAME (URL) …".
        hint: may have ``{vault}`` for the vault's name.
        final: whether a retry would be useless or harmful.
    """

    error: type[errors.DrkitError]
    message: str
    hint: str
    statuses: frozenset[int] = frozenset()
    patterns: tuple[str, ...] = ()
    final: bool = field(default=False, kw_only=True)

    def applies(self, status: int, text: str) -> bool:
        return status in self.statuses or any(re.search(pattern, text) for pattern in self.patterns)


_RULES = (
    _Rule(
        errors.PreflightFailed,
        "was not opened, because drkit cannot use the installed Borg",
        UNSUPPORTED_BORG_HINT,
        statuses=frozenset({guard.UNSUPPORTED_BORG_STATUS}),
    ),
    _Rule(
        errors.VerificationFailed,
        "was replaced: it holds another repository than the one that this machine has used",
        "restore the right directory; if you recreated the vault yourself: drkit status accept replaced/{vault}",
        statuses=frozenset({guard.OTHER_REPOSITORY_STATUS}),
    ),
    _Rule(
        errors.VerificationFailed,
        "has a repository id that was changed, which can hide a rollback",
        "check who has access to the storage, then: drkit restore runbook vault-rolled-back",
        statuses=frozenset({guard.FORGED_ID_STATUS}),
    ),
    # This rule precedes Borg's statuses because ``borg serve`` reports a full disk with an arbitrary status.
    _Rule(
        errors.VaultFull,
        "is full",
        "the backups can still be read; enlarge the storage, or free space: drkit restore runbook vault-does-not-open",
        statuses=frozenset({14, 20}),
        patterns=(
            "No space left on device",
            "Errno 28",
            "Disk quota exceeded",
            "Disc quota exceeded",
            "StorageQuotaExceeded",
            "InsufficientFreeSpace",
        ),
    ),
    _Rule(
        errors.HostKeyError,
        "has a host key that does not match known_hosts",
        "compare the fingerprints: drkit setup check",
        patterns=("Host key verification failed", "REMOTE HOST IDENTIFICATION HAS CHANGED", "host key is known for"),
    ),
    _Rule(
        errors.WrongKey,
        "rejected the passphrase or key",
        "check the vault's passphrase in drkit.yaml; if it is right: drkit setup keys repair",
        statuses=frozenset({40, 41, 42, 43, 44, 45, 47, 50, 51, 52, 53}),
    ),
    _Rule(
        errors.VaultReadOnly,
        "is read-only",
        "make it writable; restores work without that",
        statuses=frozenset({72}),
    ),
    _Rule(
        errors.VaultLocked,
        "is locked by another process",
        "restores still work; wait for that process, or if you are sure that it is dead: drkit backups unlock",
        statuses=LOCKED_STATUSES,
    ),
    _Rule(
        errors.VaultLocked,
        "was unlocked while this process used it",
        "check the backups: drkit verify",
        statuses=frozenset({74, 75}),
    ),
    _Rule(
        errors.VaultUnreachable,
        "refused the login",
        "check the vault's ssh.key and authorized_keys on its machine",
        patterns=(r"Permission denied \(", "Too many authentication failures"),
        final=True,  # SSH servers block an address after several failed logins
    ),
    _Rule(
        errors.VaultUnreachable,
        "cannot be reached",
        "check the address, and that the firewall allows outbound TCP to its port, then: drkit setup check",
        patterns=(
            "Connection refused",
            "Could not resolve hostname",
            "No route to host",
            "Network is unreachable",
            "timed out",
            "Connection reset by",
            "kex_exchange_identification",
            r"Connection closed by \S+ port \d+",  # before the login
        ),
    ),
    _Rule(
        errors.PathNotAllowed,
        "is outside the paths that the SSH key may use",
        "check its url; if you have moved the vault: drkit init --upload-keys",
        statuses=frozenset({83}),
        final=True,
    ),
    _Rule(
        errors.VaultConnectionLost,
        "lost the connection",
        "check the network, then run it again",
        statuses=frozenset({80, 81, 87}),
        patterns=("Connection closed by remote host",),
    ),
    _Rule(
        errors.NoSuchPoint,
        "is missing an expected archive",
        "list the backups: drkit backups; check the vault: drkit verify",
        statuses=frozenset({31}),
    ),
    _Rule(
        errors.NoRepository,
        "holds no Borg repository",
        "check the path; the first `drkit backup` creates the repository",
        statuses=frozenset({13, 15, 18}),
        patterns=("is not a valid repository",),  # over SSH, Borg 1.4.0 exits with 2 (borgbackup/borg#8631)
    ),
    _Rule(
        errors.RepositoryExists,
        "holds a Borg repository already",
        "it can be used: drkit backup",
        statuses=frozenset({10}),
    ),
    _Rule(
        errors.VaultRolledBack,
        "was rolled back to an older state; if you restored it from a snapshot: drkit status accept rollback",
        "otherwise an attacker may be hiding newer backups: drkit restore runbook vault-rolled-back",
        statuses=frozenset({64}),
    ),
    _Rule(
        errors.VerificationFailed,
        "is not encrypted as expected: the repository was replaced, or was created without encryption",
        "nothing was sent to it; check the vault's url, and who has access to the storage",
        statuses=frozenset({60, 61}),
    ),
    _Rule(
        errors.VerificationFailed,
        "is damaged",
        DAMAGE_HINT,
        statuses=frozenset({12, 17, 26, 27, 48, *range(90, 100)}),
        patterns=("MAC Authentication failed", "IntegrityError"),
    ),
)
"""The first matching rule wins."""


def read_log(stderr: str, *, with_ids: bool = True) -> str:
    """Return the messages in ``--log-json`` output. Other lines (argument errors, ssh) are kept.

    Borg's message ids, such as ``LockTimeout``, identify an error but mean nothing to a user.
    """
    lines: list[str] = []
    for line in stderr.splitlines():
        try:
            record = json.loads(line)
        except ValueError:
            lines.append(line)
            continue

        is_message = isinstance(record, dict) and str(record.get("type", "")).startswith("log_message")
        if not is_message:
            continue

        if with_ids and record.get("msgid"):
            lines.append(str(record["msgid"]))
        lines += str(record.get("message", "")).splitlines()

    return "\n".join(line for line in lines if line)


def summarize_log(log: str) -> str:
    """Return the last lines that explain a failure, without tracebacks, progress and repetitions."""
    without_crash_report = _CRASH_REPORT.sub("", log)
    relevant = [line for line in without_crash_report.splitlines() if not _CHECK_DETAIL.match(line)]
    last_lines = dict.fromkeys(tail("\n".join(relevant)).splitlines())

    # Borg logs an error three times: "CLASS", "MESSAGE" and "borg.MODULE.CLASS: MESSAGE". The message is enough.
    repetitions = set()
    for line in last_lines:
        exception, _, message = line.partition(": ")
        if exception.startswith("borg.") and message in last_lines:
            _, _, class_name = exception.rpartition(".")
            repetitions |= {line, class_name}

    return "\n".join(line for line in last_lines if line not in repetitions)


def succeeded(status: int) -> bool:
    """Return whether an exit status means success, with or without warnings."""
    return status == 0 or status in WARNING_STATUSES


def translate_error(
    vault: str, url: str, status: int, stderr: str, *, local_disk_full: bool = False
) -> errors.DrkitError:
    """Return the error for a failed Borg call. It is a plain ``DrkitError`` if the failure is not recognized.

    ``local_disk_full`` is whether the local state directory has almost no free space.
    """
    log = read_log(stderr)
    last_lines = summarize_log(read_log(stderr, with_ids=False))

    # A full disk may be this machine's or the vault's, and a failed write() names no file. Borg logs "Local Exception"
    # for an error that did not come from ``borg serve``.
    is_local = local_disk_full or (url.startswith("ssh://") and "Local Exception" in log)
    if _LOCAL_DISK_FULL.search(log) or (is_local and _NO_SPACE.search(log)):
        return errors.PreflightFailed(
            f"this machine's disk is full, so Borg cannot write its cache\n{last_lines}", "free some space: df -h"
        )

    for rule in _RULES:
        if rule.applies(status, log):
            message = f"vault {vault} ({url}) {rule.message}\n{last_lines}".rstrip()
            return rule.error(message, rule.hint.format(vault=vault), final=rule.final)

    return errors.DrkitError(f"vault {vault} ({url}): borg exited with status {status}\n{last_lines}")
