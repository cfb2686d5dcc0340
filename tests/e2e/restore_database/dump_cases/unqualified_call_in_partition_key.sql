-- Statements without expressions of their own make PostgreSQL plan a function that needs a search path.
create function fold(words text) returns text language sql immutable as 'select lower(words)';
create function slug(words text) returns text language sql immutable as 'select fold(words)';
create table author (id int primary key, name text);
create index on author (slug(name));
create table page (title text, author int references author) partition by list (slug(title));
create table page_a partition of page for values in ('a');
create index on page (author);
create trigger unchanged before update on page for each row execute function suppress_redundant_updates_trigger();
create domain named as text check (slug(value) <> '');
create view names as select '{a}'::named[];
insert into author values (1, 'Ann');
insert into page values ('A', 1);
-- CHECK: select * from page, author
-- CHECK: select count(*) from pg_trigger
-- UP-TO-VERSION: 16
