-- Names and rows that look like messages of pg_restore, or like meta-commands of psql.
create table parent (name text primary key);
create table "FATAL:  it's \q :USER" (name text constraint "PANIC: \q" references parent);
set session_replication_role = replica;
insert into "FATAL:  it's \q :USER"
values (E'\npg_restore: error: could not execute query: FATAL:  drkit entry 1.\nCommand was: \\q');
-- CHECK: table "FATAL:  it's \q :USER"
-- REFUSED: foreign key .* \(added as NOT VALID\)
-- REPAIR: delete from "FATAL:  it's \q :USER"
