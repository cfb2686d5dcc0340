-- A CHECK constraint whose function reads another table.
create table country (code text primary key);
insert into country values ('at'), ('de');
create function known(wanted text) returns boolean language sql stable as
  $$ select exists (select from public.country where code = wanted) $$;
create table address (id int primary key, country text not null check (known(country)));
insert into address select g, 'de' from generate_series(1, 500) g;
-- CHECK: select count(*) from address
