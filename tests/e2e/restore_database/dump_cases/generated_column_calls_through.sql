-- The function that reads a later table is two calls away, and is not immutable.
create table rate as select 5 as factor;
create function current_rate() returns int stable language sql as 'select factor from public.rate';
create function gross(net int) returns int immutable language plpgsql as 'begin return net * public.CURRENT_RATE(); end';
create table price (net int, gross int generated always as (gross(net)) stored);
insert into price values (2);
-- CHECK: table price
