-- Generated columns and a materialized view that depend on settings of their owner, and on the search path.
create extension citext;
do $$ begin
  execute format('alter database %I set app.rate = 3', current_database());
  execute format('alter role shop in database %I set timezone = %L', current_database(), 'Asia/Tokyo');
  execute format('alter role shop in database %I set datestyle = %L', current_database(), 'German');
end $$;
set app.rate = 3; set timezone = 'Asia/Tokyo'; set datestyle = 'German';
create function label(at timestamptz, name citext) returns text immutable language plpgsql as
  $$ begin return at::text || current_setting('app.rate') || (name = 'ANN'); end $$;
create table visit (at timestamptz, name citext, label text generated always as (label(at, name)) stored);
insert into visit values ('2026-03-01 23:00+00', 'Ann');
create materialized view days as select at::date::text as day from visit;
alter table visit owner to shop;
alter materialized view days owner to shop;
-- CHECK: select label, day from visit, days
