"""The operator's entry point and reconcile loop."""

from __future__ import annotations

import os
import time

from . import SAID, log
from .election import Election
from .kube import ApiError, Kube
from .reconcile import Reconciler

_LOOK_SECONDS = 1.5


def main() -> None:
    """Reconcile in a loop while this pod is the leader."""
    log.say(SAID)
    kube = Kube()
    election = Election(kube, os.environ["POD_NAMESPACE"], os.environ["POD_NAME"])
    reconciler = Reconciler(kube, os.environ["OPERATOR_IMAGE_NAME"])
    was_leader = False
    while True:
        is_leader = election.won()
        if is_leader != was_leader:
            log.say("acquired the leader lease" if is_leader else "lost the leader lease")
            was_leader = is_leader
        if is_leader:
            try:
                reconciler.all()
            except ApiError as error:
                log.say(str(error))
        time.sleep(_LOOK_SECONDS)


if __name__ == "__main__":
    main()
