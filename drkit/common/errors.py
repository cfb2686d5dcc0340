"""The exception hierarchy. Each error carries a stable exit code and a hint about what to do next.

A *source* is one thing that is backed up, such as a database. A *vault* is a Borg repository that stores sources.

Two flags guide retries. A ``transient`` error is worth another attempt, and a ``final`` one is not, even if it is also
transient. With neither flag, the caller decides: a backup tries a failed source again, but only a few times.

Some base classes catch more than their names suggest. ``SourceFailed`` includes unreachable nodes and the errors of the
Kubernetes API, also outside a backup. ``VaultUnreachable`` includes an untrusted host key and a read-only vault.

These are not a ``DrkitError``: ``process.DeadlineExceeded``, ``waiting.NotReady``, ``stall_timer.WorkCanceled``, and
the ``KeyboardInterrupt`` of a shutdown.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from types import MappingProxyType
from typing import ClassVar, NamedTuple

NOT_SAFE = 24
"""The exit code of ``drkit status`` for a cluster that is at risk or would be lost."""

EXIT_CODES: dict[int, str] = {
    0: "done",
    1: "unexpected error",
    2: "usage",
    3: "partial failure",
    4: "configuration",
    10: "vault unreachable, host key unknown or changed, or no repository",
    11: "vault or scheduler locked",
    12: "wrong passphrase or key",
    13: "verification failed",
    14: "target not empty or already alive",
    15: "no such backup",
    16: "preflight failed",
    20: "drill verdict: window exceeded",
    21: "drill verdict: data lost",
    22: "drill invalid: the steady state did not hold, the fault was not confirmed, or the prober was impaired",
    23: "audit findings",
    NOT_SAFE: "status: at risk or would be lost",
    130: "interrupted, reverted",
}


class DrkitError(Exception):
    """Base class of all expected errors.

    Args:
        message: what failed and why, in one sentence.
        hint: what the user should do next, unless the message makes that obvious.
        transient: marks this instance as transient even if its class is not.
        final: likewise marks this instance as final.
    """

    exit_code: ClassVar[int] = 1
    transient: bool = False
    """Whether a retry may succeed, as after a network outage."""
    final: bool = False
    """Whether trying again within seconds is known to be useless or harmful, as after a rejected login."""
    explains_resume: bool = False
    """Whether the hint already says how to resume the restore, or that it has to start again."""
    loss_ids: tuple[str, ...] = ()
    """The losses of data that the message names. A restore records them, so that ``--resume`` accepts only these."""
    retry_after: float | None = None
    """The seconds that the server has asked its client to wait."""
    unreadable: object = None
    """The ``SourceEntry`` that could not be read, if that is the cause. Reading it from another place can help."""

    def __init__(
        self,
        message: str,
        hint: str = "",
        *,
        transient: bool = False,
        final: bool = False,
        explains_resume: bool = False,
    ) -> None:
        super().__init__(message)
        self.message = message
        self.hint = hint
        self.explains_resume = explains_resume

        # An argument that is false must not override the value of a subclass.
        if transient:
            self.transient = True
        if final:
            self.final = True

    def add_hint(self, hint: str) -> None:
        """Append a line to the hint, unless it is empty."""
        self.hint = "\n".join(text for text in (self.hint, hint) if text)

    def replace_message(self, message: str) -> None:
        """Change the message, also for tracebacks."""
        self.message = message
        self.args = (message,)

    @property
    def message_with_hint(self) -> str:
        """The message, followed by any hint in parentheses."""
        return f"{self.message} ({self.hint})" if self.hint else self.message


class UsageError(DrkitError):
    """The command line is invalid."""

    exit_code = 2


class SourceFailed(DrkitError):
    """One source could not be backed up. Other sources are unaffected."""

    exit_code = 3


class SourceInterrupted(SourceFailed):
    """A transient failure interrupted a source. Reading it again from the start may succeed."""

    transient = True


class Stalled(SourceFailed):
    """The work on one source made no progress, and was canceled."""

    final = True


class PodProgramFailed(SourceFailed):
    """A program in a container failed, or its exit status is unknown.

    Args:
        summary: names the program and how it ended, in one line.
        output: what was printed about the failure. It may quote secrets and rows.
    """

    def __init__(
        self, message: str, hint: str = "", *, summary: str = "", output: str = "", transient: bool = False
    ) -> None:
        super().__init__(message, hint, transient=transient)
        self.summary = summary
        self.output = output


class BackupFailed(DrkitError):
    """Every source failed, so the backup has created no recovery point."""

    exit_code = 3
    errors: Mapping[str, DrkitError] = MappingProxyType({})
    """Why each source has failed, by name."""


class NodeUnreachable(SourceFailed):
    """A node does not respond over SSH, or rejects the login."""

    transient = True


class KubeUnreachable(SourceFailed):
    """The Kubernetes API does not respond."""

    transient = True


class StatusCause(NamedTuple):
    """An entry of ``details.causes`` in a Kubernetes Status response."""

    reason: str
    """Such as ``FieldManagerConflict``."""
    field: str
    message: str


class KubeRefused(SourceFailed):
    """The Kubernetes API returned an error.

    Args:
        status: the HTTP status code.
        server_message: the API server's own message. Like ``causes``, it may quote values from the object.
        reason: the API server's reasons without those values. This and ``server_message`` default to ``message``.
    """

    def __init__(
        self,
        status: int,
        message: str,
        hint: str = "",
        server_message: str = "",
        causes: tuple[StatusCause, ...] = (),
        *,
        reason: str = "",
        transient: bool = False,
    ) -> None:
        super().__init__(message, hint, transient=transient)
        self.reason = reason or message
        self.status = status
        self.server_message = server_message or message
        self.causes = causes


class KubeExpired(KubeRefused):
    """A list's continue token expired (410), so the items read so far are incomplete."""


class ConfigurationError(DrkitError):
    """``drkit.yaml`` or a secret that it refers to is missing or invalid."""

    exit_code = 4


class MissingProviderToken(ConfigurationError):
    """A target needs the API token of its provider, and has none."""


class VaultUnreachable(DrkitError):
    """The vault does not respond, or its repository is missing."""

    exit_code = 10
    transient = True


class NoRepository(VaultUnreachable):
    """The vault's location is reachable but contains no Borg repository."""

    transient = False


class RepositoryExists(DrkitError):
    """The Borg repository to be created already exists."""


class HostKeyError(VaultUnreachable):
    """The vault's SSH host key is unknown or has changed."""

    transient = False


class PathNotAllowed(VaultUnreachable):
    """The line of the SSH key in authorized_keys restricts it to other directories."""

    transient = False


class VaultConnectionLost(VaultUnreachable):
    """An established connection to the vault was lost."""


class VaultReadOnly(VaultUnreachable):
    """The vault cannot be written to."""

    transient = False


class VaultFull(DrkitError):
    """The vault's disk or quota is full."""

    exit_code = 3


class VaultLocked(DrkitError):
    """Another process holds the vault's lock."""

    exit_code = 11


class SchedulerLocked(DrkitError):
    """Another scheduler is running for this cluster."""

    exit_code = 11


class WrongKey(DrkitError):
    """A passphrase or key is wrong or missing."""

    exit_code = 12


class VerificationFailed(DrkitError):
    """Data does not match its descriptor, signature or checksum."""

    exit_code = 13


class VaultRolledBack(VerificationFailed):
    """A repository is older than this machine has seen it: it was restored from a snapshot, or is replayed."""


class TargetNotEmpty(DrkitError):
    """The restore target contains data or is in use. Nothing was changed."""

    exit_code = 14


class NoSuchPoint(DrkitError):
    """No recovery point or archive matches the request."""

    exit_code = 15


class SimilarNameExists(NoSuchPoint):
    """The backup does not have the name, but it has a similar one, which the hint suggests."""


class PreflightFailed(DrkitError):
    """A precondition is not met. Nothing was changed."""

    exit_code = 16


class LossNotAccepted(PreflightFailed):
    """A restore would lose data, and the user has not decided that it may.

    Args:
        losses: the lines of the message.
        choices: the first lines of the hint. Empty and repeated ones are left out.
    """

    def __init__(self, losses: Iterable[str], choices: Iterable[str]) -> None:
        hints = [choice for choice in choices if choice]
        hints.append("to continue with this loss, add --allow-data-loss")

        distinct_hints = dict.fromkeys(hints)
        super().__init__("\n".join(losses), "\n".join(distinct_hints))


class CannotRestoreHere(PreflightFailed):
    """drkit cannot test this source by restoring it, on any machine. That says nothing against the backup.

    For example, the dump was written by a command of the user, for which drkit has no database server to load it into.
    """


class NewerFormat(PreflightFailed):
    """A later version of drkit has stored something. That is no damage; see ``drkit.common.formats``."""

    final = True


class OtherCluster(PreflightFailed):
    """A kubeconfig or a k3s server leads to another cluster than the one that the setup belongs to."""

    final = True


class ClusterBusy(PreflightFailed):
    """Another drkit process is working on this cluster."""


class RestoreFailed(DrkitError):
    """A restore step failed. ``--resume`` continues from that step."""

    exit_code = 1


class PrerequisiteRefused(RestoreFailed):
    """The object that a source's data belongs to was refused, or is missing. The hint says how to provide it."""


class ProviderFailed(RestoreFailed):
    """The provider rejected a request or does not respond.

    Args:
        code: the provider's error code, if any, such as ``resource_limit_exceeded``.
    """

    def __init__(self, message: str, hint: str = "", code: str = "") -> None:
        super().__init__(message, hint)
        self.code = code


class FaultFailed(DrkitError):
    """A fault could not be injected or reverted, which invalidates the drill."""

    exit_code = 22


class ProberFailed(DrkitError):
    """The prober, which sends a drill's test requests, failed or died. That invalidates the drill."""

    exit_code = 22


class DeliveryFailed(DrkitError):
    """Metrics or a notification could not be delivered."""


class Interrupted(DrkitError):
    """A signal interrupted the operation, and its changes were reverted."""

    exit_code = 130
