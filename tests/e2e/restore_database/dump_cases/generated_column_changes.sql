-- A function changed after it had computed a generated column. A dump does not have the old values.
create function gross(net int) returns int immutable language sql as 'select net * 2';
create table price (net int, gross int generated always as (gross(net)) stored);
insert into price values (1);
alter table price owner to shop;
create or replace function gross(net int) returns int immutable language sql as 'select net * 3';
-- CHECK: select net from price
-- WARNING: generated columns of public.price: computed again, with other contents
