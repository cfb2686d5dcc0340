-- Each output of an XML value drops a leading newline. The OID of a dropped table is in use on the target.
create table page (id int, body xml, parts xml[]) partition by list (id);
create table page_rest partition of page default;
insert into page values (1, E'<?xml version="1.0"?>\n\n<a/>', array[xml E'\n\n<b/>']);
create table audit as select id::regclass as relation from generate_series(16384, 16500) id
    where not exists (select from pg_class where oid = id);
-- CHECK: select id, xpath('name(/*)', body)::text from page
