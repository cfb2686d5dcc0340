-- A materialized view whose owner sees only some rows.
create table note as select generate_series(1, 10) as id;
alter table note enable row level security;
create policy few on note using (id < 4);
grant select on note to shop;
create materialized view visible as table note;
alter materialized view visible owner to shop;
refresh materialized view visible;
-- CHECK: select (select count(*) from note), count(*) from visible
