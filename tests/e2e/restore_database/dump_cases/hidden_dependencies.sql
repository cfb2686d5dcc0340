-- Functions read a table and a materialized view that are filled later.
create table rate as select 5 as factor;
create function gross(net int) returns int immutable language plpgsql
  as 'begin return net * (select factor from public.rate); end';
create table price (net int, gross int generated always as (gross(net)) stored);
insert into price values (2);
create materialized view total as select sum(gross) from price;
create function read_total() returns bigint language plpgsql as 'begin return (table public.total); end';
create materialized view report as select read_total();
-- CHECK: select * from price, report
