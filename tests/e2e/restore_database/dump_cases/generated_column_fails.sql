-- A generated column that can no longer be computed for one row.
create function share(value int) returns int immutable language plpgsql as 'begin return value; end';
create table part (value int, share int not null generated always as (share(value)) stored);
insert into part values (0), (1);
create or replace function share(value int) returns int immutable language plpgsql as 'begin return 1 / value; end';
-- CHECK: select value from part order by 1
-- REFUSED: values of generated column public.part.share: division by zero
-- WARNING: generated columns of public.part: not compared
-- REPAIR: delete from part where value = 0
