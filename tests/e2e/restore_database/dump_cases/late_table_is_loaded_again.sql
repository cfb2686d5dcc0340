-- Two tables are loaded again, and the first one in the dump had been refused last.
create table rate as select 5 as factor;
create function gross(net int) returns int immutable language sql as 'select net * factor from public.rate';
create table zone as select 1 as id;
create function is_known(int) returns bool stable language sql as 'select $1 in (table public.zone)';
create table bill (net int, gross int generated always as (gross(net)) stored);
create table parcel (zone int check (is_known(zone)));
insert into bill values (2);
insert into parcel values (1);
create function is_valid(int) returns bool immutable language sql as 'select true';
alter table bill add constraint valid check (is_valid(net));
create or replace function is_valid(int) returns bool immutable language sql as 'select false';
-- CHECK: select * from bill, parcel
-- REFUSED: check constraint valid of TABLE public.bill
-- REPAIR: create or replace function is_valid(int) returns bool immutable language sql as 'select true'
