-- A default and a check call a function that the target does not have.
create function pg_catalog.only_here() returns int language sql as 'select 1';
create table item (id serial primary key, code int not null default only_here() check (code >= only_here()),
  note text collate "C" not null default 'a, (b' check (note <> ''));
alter table item owner to shop;
create view notes as select note from item;
insert into item default values;
-- CHECK: select * from item, notes
-- REFUSED: constraint item_code_check of public.item: function only_here
-- REFUSED: default of public.item.code: function only_here
-- REPAIR: create function pg_catalog.only_here() returns int language sql as 'select 1'
