"""``--allow-data-loss`` accepts named losses, and nothing that turns up later.

- At the start of a restore, it accepts what the plan and its preflight name. That holds for all attempts.
- With ``--resume``, it accepts what an earlier attempt has reported in the journal. That holds for this attempt.

An error reports a loss by listing its id in ``loss_ids``. The id of a step stands for going on without that step.
"""

import hashlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Literal

from drkit.common.errors import PreflightFailed
from drkit.common.values import Value


class LossEntry(Value):
    """The losses that a preflight has named. Those of a step are in its status."""

    entry: Literal["losses"] = "losses"
    loss_ids: tuple[str, ...]
    is_accepted: bool


@dataclass(kw_only=True)
class Consent:
    """The losses that the user has accepted for one attempt."""

    is_open: bool = False
    """The option was given at the start, and no step has run yet. So a loss that is found now is accepted."""
    accepted: set[str] = field(default_factory=set)

    def accepts(self, *loss_ids: str) -> bool:
        return self.accepted.issuperset(loss_ids)

    def name_loss(self, loss_id: str, message: str, warn: Callable[[str], None]) -> None:
        """Tell the user of a loss and accept it, if the option was given at the start and no step has run yet."""
        if self.is_open and loss_id not in self.accepted:
            warn(f"accepted with --allow-data-loss: {message}")
            self.accepted.add(loss_id)

    @contextmanager
    def checking(self, warn: Callable[[str], None]) -> Iterator[None]:
        """Treat a refusal of the block as a loss: report it, or only warn if it is accepted."""
        try:
            yield
        except PreflightFailed as error:
            # The journal does not mask an id, so that cannot be the message itself.
            loss_id = hashlib.sha256(error.message.encode()).hexdigest()[:16]
            self.name_loss(loss_id, error.message, warn)

            if not self.accepts(loss_id):
                error.loss_ids = (loss_id,)
                raise
