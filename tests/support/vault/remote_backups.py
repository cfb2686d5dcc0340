"""Settings and data for backups into a vault behind SSH."""

from __future__ import annotations

from pathlib import Path

from drkit_lab.storage_box_server import BorgServer

LARGE_TABLE_SQL = """
create table bulky (id int, content text);
select setseed(0.5);
insert into bulky select g, (select string_agg(md5(random()::text || g || h), '') from generate_series(1, 200) h)
  from generate_series(1, 3000) g;
"""
"""About 20 MB that do not compress away."""


def ssh_options(borg_server: BorgServer, known_hosts: Path | None = None) -> str:
    """Return the vault's SSH settings for this Storage Box."""
    return f", ssh: {{key: {borg_server.key}, known_hosts: {known_hosts or borg_server.known_hosts}}}"
