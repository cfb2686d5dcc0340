-- A refused default makes drkit run the table's other expressions itself, in which pg_dump has doubled backslashes.
alter database billing set standard_conforming_strings = off;
create function pg_catalog.only_here() returns int language sql as 'select 1';
create table item (code text check (code ~ '^\d+$'), folder text default 'C:\data', number int default only_here());
insert into item (code) values ('12');
-- REFUSED: default of public.item.number
-- REPAIR: create function pg_catalog.only_here() returns int language sql as 'select 1'
