"""The schemas of the databases that the tests back up."""

from __future__ import annotations

COMPLEX_SCHEMA = """
create table parent (id int primary key, n text);
insert into parent select g, repeat(md5(g::text), 3) from generate_series(1, 60000) g;
create table child (id int generated always as identity primary key, parent int not null references parent,
  doubled int generated always as (parent * 2) stored);
insert into child (parent) select 1 + g % 60000 from generate_series(1, 60000) g;
create index on child (parent);
create index on child (doubled);
create table parted (id int, at date) partition by range (at);
create table parted_old partition of parted for values from (minvalue) to ('2026-01-01');
create table parted_new partition of parted for values from ('2026-01-01') to (maxvalue);
insert into parted select g, date '2025-12-01' + g % 62 from generate_series(1, 2000) g;
create table wide (id int, content text);
insert into wide select 1, string_agg(md5(g::text), E'\\n\\t') from generate_series(1, 100000) g;
insert into wide values (2, E'\\\\.'), (3, null), (4, '');
create materialized view counted as select count(*) as n from parent;
select lo_from_bytea(0, decode(repeat('00ff', 60000), 'hex')), lo_from_bytea(0, '');
create function touch() returns trigger language plpgsql as $$begin raise 'no trigger fires in a restore'; end$$;
create trigger touched before insert on parent for each row execute function touch();
create function seen() returns event_trigger language plpgsql as $$begin raise 'no event either'; end$$;
create event trigger seen on ddl_command_start execute function seen();
alter event trigger seen disable;
create rule quiet as on update to wide do instead nothing;
revoke insert, update on wide from postgres;
grant select on parent to public;
alter default privileges grant select on tables to public;
"""

SMALL_SCHEMA = """
create table customer (id serial primary key, name text not null);
insert into customer (name) select 'customer ' || g from generate_series(1, 500) g;
create table purchase (id bigserial primary key, customer int references customer, amount numeric(10, 2));
insert into purchase (customer, amount) select 1 + g % 500, g from generate_series(1, 2000) g;
create view spent as select customer, sum(amount) as total from purchase group by customer;
"""
