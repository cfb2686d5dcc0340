-- Nulls in a column and a domain that forbid them.
create domain required as int not null;
create table item (amount int, code required);
insert into item values (null, (select code from item)), (1, 1);
update pg_attribute set attnotnull = true where attrelid = 'item'::regclass and attname = 'amount';
-- CHECK: select * from item order by 1
-- REFUSED: NOT NULL of domain public.required
-- REFUSED: NOT NULL of public.item.amount
-- REPAIR: update item set amount = 0, code = 0
-- UP-TO-VERSION: 17
