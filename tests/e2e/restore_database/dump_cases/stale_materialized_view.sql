-- A view that was not refreshed after its table changed, and one that can no longer be refreshed.
create table stock (amount int);
insert into stock values (1), (2);
create materialized view total as select sum(amount) from stock;
create materialized view price as select 10 / amount from stock;
create materialized view unused as select 1 with no data;
update stock set amount = 0 where amount = 1;
-- CHECK: select count(*) from stock
-- REFUSED: materialized view data public.price: division by zero
-- WARNING: public.price: not compared
-- WARNING: public.total: computed again, with other contents
-- REPAIR: delete from stock where amount = 0
