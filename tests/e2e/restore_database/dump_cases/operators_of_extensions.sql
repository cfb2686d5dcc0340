-- pg_dump cannot qualify the operator behind IS DISTINCT FROM, NULLIF, CASE and USING.
create extension hstore;
create extension citext;
create table item (old hstore, new hstore check (old is distinct from new), name citext, alias citext);
insert into item values ('a=>1', 'a=>2', 'x', 'X');
create trigger changed before update on item for each row when (old.new is distinct from new.new)
  execute function suppress_redundant_updates_trigger();
create view renamed as select name is distinct from alias as differs from item;
create view joined as select count(*) from item join (select alias as name from item) as other using (name);
create materialized view aliases as select nullif(alias, name) from item;
-- CHECK: select * from renamed, joined, aliases
create view blocked as select count(*) from item where (1, name) in (select 1, alias from item);
create view shadowed as select count(*) from item where (1, name) <> all (select 1, alias from item);
create procedure find(wanted citext, out hits bigint) language sql
  begin atomic select count(*) from item where name is not distinct from wanted; end;
-- CHECK: select * from blocked, shadowed
-- CHECK: call find('X', null)
