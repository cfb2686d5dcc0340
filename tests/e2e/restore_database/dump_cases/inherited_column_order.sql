-- A child table whose parent got a column after the child was created.
create table event (id int, at timestamptz);
create table login (address text) inherits (event);
alter table event add column note text;
insert into login (id, at, address, note)
select g, timestamptz '2026-01-01 00:00+00' + g * interval '1 min', '192.0.2.' || g % 250, 'note ' || g
  from generate_series(1, 500) g;
-- CHECK: select count(*), sum(hashtext(concat_ws('|', id, at, address, note))::int8) from login
