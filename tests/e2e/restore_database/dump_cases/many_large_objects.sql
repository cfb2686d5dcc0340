-- More large objects than one transaction can lock.
create table document (id int primary key, file oid not null);
insert into document select g, lo_from_bytea(0, int4send(g)) from generate_series(1, 25000) g;
-- CHECK: select count(*) from pg_largeobject_metadata
