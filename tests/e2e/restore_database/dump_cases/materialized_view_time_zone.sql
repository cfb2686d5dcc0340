-- Materialized views whose contents depend on the time zone and the text search configuration of the database.
do $$ begin
  execute format('alter database %I set timezone = %L', current_database(), 'Europe/Berlin');
  execute format('alter database %I set default_text_search_config = %L', current_database(), 'pg_catalog.german');
end $$;
set timezone = 'Europe/Berlin';
set default_text_search_config = 'pg_catalog.german';
create table sale (id int primary key, at timestamptz not null, amount int not null);
insert into sale select g, timestamptz '2026-03-01 12:30+01' + g * interval '1 hour', g from generate_series(1, 96) g;
create materialized view revenue as select at::date as day, sum(amount) as total from sale group by 1;
create table page (id int primary key, body text not null);
insert into page values (1, 'Die Häuser stehen leer'), (2, 'Mit den Zügen unterwegs');
create materialized view searchable as select id, to_tsvector(body) as words from page;
-- CHECK: select day::text, total from revenue order by 1
-- CHECK: select id, words::text from searchable order by 1
