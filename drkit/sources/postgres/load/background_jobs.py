"""Keep a loaded database from changing itself before it is verified.

Login triggers, pg_cron and TimescaleDB all act without a client's request. The load suspends them, and the restore
resumes them once the database has its final name. This needs a superuser. A materialized view whose refresh would
write to a table stays empty.
"""

from __future__ import annotations

from dataclasses import replace

from drkit.cluster.sql.session import SqlSession, quote_literal
from drkit.sources.postgres.details import DumpDetails
from drkit.sources.postgres.dump_format import TABLE_DATA, Toc, TocEntry

_SUSPEND_LOGIN_TRIGGERS = b"""
do $$ begin
    execute format('alter role session_user in database %I set event_triggers = off', current_database());
end $$;"""

# The restore mode stops TimescaleDB's jobs. Without it, TimescaleDB also refuses pg_dump's statements for hypertables.
_SUSPEND_TIMESCALEDB = b"""
do $$ begin
    execute format('select %s.timescaledb_pre_restore()',
                   (select extnamespace::regnamespace from pg_extension where extname = 'timescaledb'));
exception when insufficient_privilege then null; end $$;"""

# pg_cron runs what is in cron.job, so the jobs are loaded into a second table. As a member of the extension, that table
# is left out when the database is compared with the backup.
_SUSPEND_CRON = b"""
do $$ begin
    if to_regclass('cron.drkit_jobs') is null then
        create table cron.drkit_jobs (like cron.job);
        alter extension pg_cron add table cron.drkit_jobs;
    end if;
    truncate cron.drkit_jobs;
end $$;"""

# A refresh is refused if the transaction's count of written rows has changed during it.
_WRITES = b"""(select coalesce(sum(n_tup_ins + n_tup_upd + n_tup_del), 0)::text
    from pg_stat_xact_user_tables join pg_class c on c.oid = relid where relkind = 'r')"""
_COUNT_WRITES = b"set local search_path = ''; select set_config('drkit.writes', %s, true);\n" % _WRITES
_REFUSE_WRITES = (
    b"""
do $$ begin if current_setting('drkit.writes') <> %s then
    raise 'its query writes to a table, which would then differ from the backup';
end if; end $$;"""
    % _WRITES
)

_RESUME = """do $$ declare timescaledb regnamespace; begin
    if exists (select from pg_settings where name = 'event_triggers' and reset_val = 'off')
       and current_setting('is_superuser')::bool then
        execute format('alter role session_user in database %I reset event_triggers', current_database());
    end if;
    select extnamespace into timescaledb from pg_extension where extname = 'timescaledb';
    if found and current_setting('timescaledb.restoring', true) = 'on' then
        execute format('select %s.timescaledb_post_restore()', timescaledb);
        execute format('alter database %I reset timescaledb.restoring', current_database());
    end if;
    if exists (select from pg_class where relname = 'drkit_jobs' and oid in (
            select objid from pg_depend join pg_extension e on e.oid = refobjid where extname = 'pg_cron')) then
        set local session_replication_role = origin;  -- a trigger tells the scheduler to read the jobs
        insert into cron.job select * from cron.drkit_jobs on conflict do nothing;
        set local session_replication_role = replica;
        alter extension pg_cron drop table cron.drkit_jobs;
        drop table cron.drkit_jobs;
    end if;
end $$"""


def suspend(toc: Toc, entry: TocEntry, details: DumpDetails, *, is_superuser: bool) -> TocEntry:
    """Return an entry of the dump, changed so that what it restores does not write to tables."""
    if entry.kind == "EVENT TRIGGER" and b" ON login\n" in entry.definition:
        return replace(entry, definition=entry.definition + _SUSPEND_LOGIN_TRIGGERS)

    if entry.kind == "EXTENSION" and entry.tag == b"timescaledb":  # its catalog fits only the version that was dumped
        version = toc.encode(f" VERSION {quote_literal(details.versions.extensions['timescaledb'])};")
        return replace(entry, definition=entry.definition.rstrip(b";\n") + version + _SUSPEND_TIMESCALEDB)

    if entry.kind == "MATERIALIZED VIEW DATA":
        return replace(entry, definition=_COUNT_WRITES + entry.definition + _REFUSE_WRITES)

    has_cron = is_superuser and "pg_cron" in details.versions.extensions
    if has_cron and entry.kind == TABLE_DATA and toc.name(entry) == ("cron", "job"):
        return replace(entry, copy=_SUSPEND_CRON + entry.copy.replace(b"COPY cron.job ", b"COPY cron.drkit_jobs "))

    return entry


def resume(session: SqlSession) -> None:
    """Revert what ``suspend`` has done in the session's database, if anything."""
    session.execute(_RESUME)
