"""Settings for another attempt at a statement that has hit a limit of its session.

The session that built an index on the source may have raised such a limit, and no catalog records that.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

from drkit.sources.postgres.load.pg_restore import NO_SHARED_MEMORY

_REQUIRED_MEMORY = re.compile(r"memory required is (?P<megabytes>\d{1,7}) MB, maintenance_work_mem is ")
"""pgvector's error for an IVFFlat index."""
_WITHOUT_WORKERS = {"max_parallel_maintenance_workers": "0", "max_parallel_workers_per_gather": "0"}


def settings_to_avoid(server_message: str) -> Mapping[str, str]:
    """Return the settings that avoid an error of the server, or nothing if it is not about such a limit."""
    if required := _REQUIRED_MEMORY.match(server_message):
        megabytes = int(required["megabytes"]) + 1
        return {"maintenance_work_mem": f"{megabytes}MB"}

    # Parallel workers share their memory through /dev/shm, which has 64 MB in a container by default.
    if server_message.startswith(NO_SHARED_MEMORY):
        return _WITHOUT_WORKERS

    return {}
