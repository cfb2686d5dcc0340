"""drkit for Python programs. Only the names that this module exports are public.

::

    from drkit import api

    point = api.backup(note="before the migration").point
    api.undo("database/shop", point=point, confirm="k3s")

Each function runs drkit's command line in a child process, so it has the same refusals, locks and records. The
parameters have the names of the command's options, and ``config`` is the path of ``drkit.yaml``. Progress goes to
stderr, and nothing prompts. A command that fails, even partly, raises ``CommandFailed``.

After Ctrl-C or any other exception in the waiting thread, a function returns control only when drkit has cleaned up.
"""

from drkit.api.commands import backup, drill, plan, restore, scratch_database, status, undo
from drkit.api.drill_result import DrillResult
from drkit.api.errors import CommandFailed, NotMeasured
from drkit.api.results import BackupResult, PlanResult, RestoreResult, ScratchDatabase, StatusResult, UndoResult

__all__ = [
    "BackupResult",
    "CommandFailed",
    "DrillResult",
    "NotMeasured",
    "PlanResult",
    "RestoreResult",
    "ScratchDatabase",
    "StatusResult",
    "UndoResult",
    "backup",
    "drill",
    "plan",
    "restore",
    "scratch_database",
    "status",
    "undo",
]
