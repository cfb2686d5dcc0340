-- A role passed a privilege on, and later lost its access to the schema.
create schema hidden;
create table hidden.item ();
grant usage on schema hidden to shop;
grant select on hidden.item to shop with grant option;
set role shop;
grant select on hidden.item to pg_monitor;
reset role;
revoke usage on schema hidden from shop;
-- CHECK: select has_table_privilege('shop', 'hidden.item', 'select'), has_table_privilege('pg_monitor', 'hidden.item', 'select')
-- WARNING: privileges on hidden.TABLE item are granted by the owner, not by shop
