-- Since version 17, a dump has one entry for the privileges of all large objects that have the same.
select lo_from_bytea(number, int4send(number)) from generate_series(7001, 7005) number;
grant select on large object 7001, 7002 to shop;
grant update on large object 7001, 7002 to public;
alter large object 7003 owner to shop;
alter large object 7004 owner to shop;
revoke update on large object 7003, 7004 from shop;
grant update on large object 7005 to shop with grant option;
comment on large object 7002 is 'a scan';
-- CHECK: select oid, lomowner::regrole, lomacl, lo_get(oid), obj_description(oid) from pg_largeobject_metadata order by 1
