-- The default and a check of a domain call a function that the target does not have.
create function pg_catalog.only_here() returns int language sql as 'select 1';
create domain code as int not null default only_here() constraint known check (value >= only_here())
  constraint small check (value < 10);
create table item (code code);
insert into item values (2);
-- CHECK: table item
-- REFUSED: constraint known of public.code: function only_here
-- REFUSED: default of public.code: function only_here
-- REPAIR: create function pg_catalog.only_here() returns int language sql as 'select 1'
